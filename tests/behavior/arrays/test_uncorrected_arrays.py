"""The downlink's rounding stays out of arrays that training does not correct."""

import numpy as np
import pytest
from flwr.serverapp.strategy import FedAdam

from tests.support.federations import Federation, draw
from tests.support.small_runs import Overriding

INITIAL = {"backbone": draw(0), "head": draw(1)}


def train_head(model, client, round_):
    return model | {"head": model["head"] + 0.01 * draw(client, round_)}


def reload_backbone(model, client, round_):
    return train_head(model, client, round_) | {"backbone": INITIAL["backbone"]}


def measure_nmse(x, true):
    return np.square(x - true).sum() / np.square(true).sum()


@pytest.mark.parametrize(
    ("train", "preset", "least", "most"),
    [
        pytest.param(train_head, "default", 0.0, 1e-9, id="default"),
        pytest.param(train_head, "compact", 1e-7, 1e-5, id="compact"),
        pytest.param(lambda model, *_: model, "default", 1e-7, 1e-5, id="no training"),
    ],
)
def test_a_frozen_array_is_refined_while_others_train(train, preset, least, most):
    run = Federation(INITIAL, train).run(2, preset=preset)
    received = run.received[2, 0]["backbone"]
    assert least <= measure_nmse(received, INITIAL["backbone"]) <= most


@pytest.mark.parametrize("stop", [None, 1])
def test_a_reloaded_backbone_is_unchanged(stop, tmp_path):
    path = tmp_path / "run.ckpt"
    run = Federation(INITIAL, reload_backbone, base=FedAdam)
    if stop:
        run.run(stop, checkpoint=path)
    run.run(3, resume=path if stop else None)
    assert np.array_equal(run.models[3]["backbone"], INITIAL["backbone"])


def test_a_backbone_that_the_server_has_changed_is_pulled_back():
    def shrink(model, round_, _):
        return model | {"backbone": model["backbone"] * (0.98 if round_ == 3 else 1.0)}

    run = Federation(INITIAL, reload_backbone, shrink).run(3)
    assert measure_nmse(run.models[3]["backbone"], INITIAL["backbone"]) < 0.5 * 0.02**2


def return_variates(model, client, round_):
    """Return the received variate plus a change, as SCAFFOLD's clients may."""
    change = draw(5, round_) + 3 * draw(6, round_) * (2 - 3 * client)
    return {"w": model["w"] + 0.01 * draw(client, round_), "c": model["c"] + change}


@pytest.mark.parametrize("stop", [None, 5])
def test_the_errors_of_variates_do_not_add_up(stop, tmp_path):
    path = tmp_path / "run.ckpt"
    initial = {"w": draw(0), "c": np.zeros_like(draw(0))}
    run = Federation(initial, return_variates, base=Overriding)
    if stop:
        run.run(stop, checkpoint=path)
    run.run(16, resume=path if stop else None)
    errors = [run.received[r + 1, 0]["c"] - run.models[r]["c"] for r in range(1, 16)]
    largest = max(map(np.linalg.norm, errors))
    assert 0.0 < np.linalg.norm(sum(errors)) < 1.2 * largest


def test_a_second_tower_of_zeros_is_trained_as_precisely_as_the_first():
    """It looks like the control variates of the first."""

    def approach(model, client, round_):
        aims = {n: draw(ord(n)) + 0.3 * draw(ord(n), 1 + client) for n in model}
        return {n: x + 0.2 * (aims[n] - x) for n, x in model.items()}

    zeros = dict.fromkeys("ab", np.zeros_like(draw(0)))
    final = Federation(zeros, approach, base=Overriding).run(30).models[-1]
    for name, x in final.items():
        optimum = draw(ord(name)) + 0.1 * draw(ord(name), 1) + 0.2 * draw(ord(name), 2)
        assert np.linalg.norm(x - optimum) < 0.003 * np.linalg.norm(optimum)
