"""The bound on an update's norm holds until the server shows that it adds no noise."""

from operator import attrgetter

import numpy as np
import pytest
from flwr.serverapp.strategy import (
    DifferentialPrivacyServerSideFixedClipping,
    FedAdam,
    FedAvg,
    FedAvgM,
    FedMedian,
)

from fl_lowrank.errors import SettingError
from fl_lowrank.flower.model import Model
from fl_lowrank.strategies import Compressed, CompressedGrid, DiLoCo, FedBuff
from fl_lowrank.strategies.messaging.server_noise import ServerNoise, Verdict
from fl_lowrank.tools.testing import LoopbackGrid
from tests.support.federations import Federation, draw, take_step
from tests.support.list_apps import ListApp, average
from tests.support.small_runs import (
    Overriding,
    app_of,
    logged,
    record_of,
    record_requests,
    train,
)

is_bounded = attrgetter("limits_norm")


def add_noise(rounds, size=1e-3):
    def edit(model, round_, _):
        return {"w": model["w"] + size * draw(9, round_) * (round_ in rounds)}

    return edit


def count_warnings(run):
    return sum("clipped=True" in line for line in run.warnings)


@pytest.mark.parametrize("base", [FedAvg, FedAdam, FedMedian, Overriding])
def test_the_bound_ends_once_a_model_follows_from_the_replies(base):
    run = Federation(base=base).run(3)
    assert run.list_rounds(is_bounded) == [1]
    assert not run.warnings


@pytest.mark.parametrize("over_grid", [False, True])
@pytest.mark.parametrize(
    ("noisy", "bounded", "num_warnings"), [({2}, [1, 2, 3, 4], 0), ({3}, [1, 3, 4], 1)]
)
def test_noise_keeps_the_bound_for_good(noisy, bounded, num_warnings, over_grid):
    run = Federation(edit=add_noise(noisy)).run(4, over_grid=over_grid)
    assert run.list_rounds(is_bounded) == bounded
    assert count_warnings(run) == num_warnings


def test_a_model_that_ignores_the_replies_proves_nothing():
    run = Federation(edit=lambda model, r, _: run.models[1] if r == 3 else model)
    assert run.run(4).list_rounds(is_bounded) == [1, 3]
    assert not run.warnings


def test_a_round_without_replies_proves_nothing():
    def fail_in_round_2(model, client, round_):
        if round_ == 2:
            raise OSError("no data")
        return take_step(model, client, round_)

    assert Federation(train=fail_in_round_2).run(4).list_rounds(is_bounded) == [1, 3]


@pytest.mark.parametrize("stop", [2, 3])  # a run of one round is lossless
@pytest.mark.parametrize(("noisy", "bounded"), [((), [1]), ({2}, [1, 2, 3, 4])])
def test_a_resume_changes_no_verdict(noisy, bounded, stop, tmp_path):
    path = tmp_path / "run.ckpt"
    run = Federation(edit=add_noise(noisy), base=Overriding).run(stop, checkpoint=path)
    assert run.run(4, resume=path).list_rounds(is_bounded) == bounded


@pytest.mark.parametrize("size", [0.0, 1e-3])
def test_the_legacy_api_follows_the_same_rule(size, monkeypatch):
    def aggregate(model, replies, round_):
        return [average(model, replies, round_)[0] + size * draw(9, round_)]

    verdicts, record = [], ServerNoise.record_model

    def record_and_note(noise, *arguments, **options):
        record(noise, *arguments, **options)
        verdicts.append(noise.verdict)

    monkeypatch.setattr(ServerNoise, "record_model", record_and_note)
    app = ListApp([draw(0)], lambda m, *key: [m[0] + 0.01 * draw(*key)], aggregate, 3)
    app.run("legacy", {})
    later = Verdict.POSSIBLE if size else Verdict.ABSENT
    assert verdicts == [Verdict.UNKNOWN, later, later]


def test_fedbuff_adds_no_noise():
    steps = iter(range(1000))
    grid = LoopbackGrid(app_of(lambda x, client: take_step(x, client, next(steps))), 4)
    requests = record_requests(grid)
    strategy = Compressed(
        FedBuff(concurrency=4, buffer_size=2, fraction_evaluate=0.0), seed=0
    )
    train(strategy, grid=grid, arrays=record_of(w=draw(0)), num_rounds=6)
    assert requests[0].limits_norm
    assert not any(map(is_bounded, requests[len(requests) // 2 :]))


@pytest.mark.parametrize(
    ("settings", "bounded", "num_warnings"),
    [
        ({"uplink": "natural()"}, [], 1),
        ({"uplink": "natural()", "clipped": True}, [1, 2], 0),
        ({"uplink": "natural()", "clipped": "true", "max_norm": None}, [1, 2], 0),
        ({"clipped": False}, [], 0),
    ],
)
def test_clipped_overrides_the_rule(settings, bounded, num_warnings):
    run = Federation(edit=add_noise({2})).run(2, **settings)
    assert run.list_rounds(is_bounded) == bounded
    assert count_warnings(run) == num_warnings


def test_beside_a_rule_the_auto_arrays_keep_the_bound():
    """Round 1 leaves residuals that are far longer than the updates of round 2."""
    initial = {"head": draw(0), "body": draw(1)}

    def step(model, _, round_):
        return {
            n: x + 10.0 ** (-2 * round_) * draw(2, round_) for n, x in model.items()
        }

    run = Federation(initial, step, lambda *_: initial, sample=lambda _: (0,))
    run.run(2, uplink="head: topk(fraction=0.5); *: auto")
    head, body = (np.linalg.norm(run.models[2][n] - x) for n, x in initial.items())
    trained = 1e-4 * np.linalg.norm(draw(2, 2))
    assert body < 1.001 * trained < head / 10


def test_clipped_must_fit_the_other_settings():
    private = DifferentialPrivacyServerSideFixedClipping(FedAvg(), 1.0, 1.0, 2)
    with pytest.raises(SettingError, match="found clipped=False; omit it"):
        Compressed(private, clipped=False)
    with pytest.raises(SettingError, match="found clipped=False; omit it"):
        CompressedGrid(Federation().grid, strategy=private, clipped=False)
    with pytest.raises(SettingError, match='use feedback="ef"'):
        Compressed(FedAvg(), feedback="ef21", clipped=True)


def model_of(x):
    return Model({"": record_of(w=np.asarray(x, np.float32))})


def judge(replies, result):
    noise = ServerNoise()
    noise.record_model(model_of(draw(0)), 1, is_restart=False)
    for reply in replies:
        noise.record_reply(model_of(reply).projections, ["w"])
    stored = noise.state_dict(model_of(result))
    noise.record_model(model_of(result), 2, is_restart=False)
    return noise.verdict, stored


def test_noise_on_a_single_entry_is_found():
    replies = [draw(0) + 0.01 * draw(i) for i in range(1, 4)]
    result = np.average(replies, 0, [5, 3, 2])
    assert judge(replies, result)[0] is Verdict.ABSENT
    result[17, 5] += 0.01
    assert judge(replies, result)[0] is Verdict.POSSIBLE


def test_a_huge_reply_hides_no_noise():
    replies = [draw(0) + 0.01 * draw(1), 1e9 * draw(2)]
    assert judge(replies, replies[0] + 1e-3 * draw(3))[0] is Verdict.POSSIBLE


def test_a_checkpoint_holds_nothing_of_the_replies_behind_noise():
    _, stored = judge([draw(1)], draw(1) + draw(2))
    assert (stored["lossy"], stored["explained"]) == (["w"], {})
    noise = ServerNoise.from_state_dict(stored)
    noise.record_model(model_of(draw(1) + draw(2)), 2, is_restart=False)
    assert noise.is_possible


@pytest.mark.parametrize("saves_result", [False, True])
@pytest.mark.parametrize("name", ["FedAvgM", "Nesterov"])
def test_a_resumed_momentum_is_no_noise(name, saves_result, tmp_path):
    path, run = tmp_path / "run.ckpt", Federation()
    for resume in None, path:
        strategy = DiLoCo(fraction_evaluate=0.0)
        if name == "FedAvgM":
            strategy = FedAvgM(fraction_evaluate=0.0, server_momentum=0.7)
        grid = CompressedGrid(
            run.grid, strategy=strategy, checkpoint=path, resume=resume
        )
        with logged() as warnings:
            result = strategy.start(grid, grid.last_model or record_of(w=draw(0)), 4)
        if saves_result:
            grid.save(result.arrays)
        assert not warnings
        assert not is_bounded(run.requests[4, 0])
