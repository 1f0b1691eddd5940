"""Sites that multiply their weights by their share get plain Flower's sum."""

import numpy as np
import pytest
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.limits import UPLOAD_KEY
from tests.support.federations import Federation, draw, read
from tests.support.small_runs import record_of

OPTIMUM = draw(5)


class Adding(FedAvg):
    """Adds the replies up, and with ``adds_to_model`` their mean to the model."""

    adds_to_model = False

    def configure_train(self, server_round, arrays, config, grid):
        self.model = read(arrays)["w"]
        return super().configure_train(server_round, arrays, config, grid)

    def aggregate_train(self, server_round, replies):
        arrays = [read(reply.content["arrays"])["w"] for reply in replies]
        w = self.model + np.mean(arrays, 0) if self.adds_to_model else sum(arrays)
        return record_of(w=w), None


class AddingDeltas(Adding):
    adds_to_model = True


def compute_delta(w):
    return 0.1 * (OPTIMUM - w)


def train_alone(w, num_rounds):
    for _ in range(num_rounds):
        w = w + compute_delta(w)
    return w


def return_deltas(model, client, round_):
    return {"w": compute_delta(model["w"])}


def find_rescaled(run):
    rows = run.ledger.arrays()
    return next((row for row in rows if row["reason"] == "rescaled"), None)


def measure_error(run, expected):
    return np.linalg.norm(run.models[-1]["w"] - expected) / np.linalg.norm(expected)


@pytest.mark.parametrize("over_grid", [False, True], ids=["strategy", "loop"])
@pytest.mark.parametrize("shares", [(0.25, 0.75), (0.5, 0.5)], ids=["unequal", "equal"])
def test_rescaled_weights_arrive_exactly(shares, over_grid):
    def train(model, client, round_):
        return {"w": shares[client] * train_alone(model["w"], 1)}

    run = Federation(train=train, base=Adding).run(4, over_grid=over_grid)
    row = find_rescaled(run)
    assert (row["mode"], row["bytes_dense"]) == ("exact", 8 * OPTIMUM.nbytes)
    assert "scale them on the server" in row["setting"]
    for round_ in 1, 2, 3, 4:
        replies = (train(run.received[round_, c], c, round_)["w"] for c in (0, 1))
        assert np.array_equal(run.models[round_]["w"], sum(replies))
    # The error of a model enters the sum, so later models are sent more precisely.
    assert "reshaped-replies" in {row["reason"] for row in run.ledger.arrays()}


def test_rescaled_weights_are_found_after_a_start_from_zeros():
    def train(model, client, round_):
        return {"w": train_alone(model["w"], 1) / 4}

    run = Federation({"w": 0 * OPTIMUM}, train, base=Adding, num_clients=4)
    run.sample = lambda _: range(4)
    assert find_rescaled(run.run(3))["bytes_dense"] == 2 * 4 * OPTIMUM.nbytes


def test_weights_that_grow_from_zeros_stay_compressed():
    run = Federation({"w": 0 * OPTIMUM}, lambda m, *_: {"w": train_alone(m["w"], 1)})
    assert find_rescaled(run.run(3, over_grid=True)) is None


@pytest.mark.parametrize(("share", "is_exact"), [(0.5, False), (0.1, True)])
def test_a_written_compressor_is_overruled_only_for_apparent_deltas(share, is_exact):
    def train(model, client, round_):
        return {"w": share * train_alone(model["w"], 1)}

    run = Federation(train=train, base=Adding).run(2, uplink="topk(fraction=0.1)")
    assert (find_rescaled(run) is not None) == is_exact


def test_deltas_that_are_parallel_to_their_sum_stay_compressed():
    run = Federation({"w": 0 * OPTIMUM}, return_deltas, base=AddingDeltas).run(6)
    assert find_rescaled(run) is None


@pytest.mark.parametrize("config", [{}, {UPLOAD_KEY: 5000}], ids=["free", "limited"])
def test_the_parallel_delta_of_a_late_site_costs_no_accuracy(config):
    run = Federation(
        {"w": 0 * OPTIMUM},
        return_deltas,
        sample=lambda round_: (0,) if round_ < 4 else (0, 1),
        base=AddingDeltas,
        node_configs=[{}, config],
    ).run(6)
    assert [row["updates"] for row in run.ledger.usage()] == [6, 3]
    assert measure_error(run, train_alone(0 * OPTIMUM, 6)) < 0.02
