"""The default's size target grows with absences, and any size target may change."""

from itertools import count

import numpy as np
import pytest
from flwr.serverapp.strategy import FedAdam, FedAvg

from fl_lowrank.defaults import DEFAULT_UPLINK
from fl_lowrank.feedback_state.absence import MeanAbsence
from fl_lowrank.model.codec import ModelCodec
from fl_lowrank.strategies import Compressed, CompressedGrid, FedBuff
from fl_lowrank.tools.testing import LoopbackGrid
from fl_lowrank.wire.requests import TRAIN, Request
from tests.support import legacy_runs as legacy
from tests.support.front_ends import draw_model, run_front_end
from tests.support.small_runs import app_of, record_of, train

(START,) = draw_model((100_000,))  # too large for the size floor
#: The size targets in percent, if six clients take turns from the start of a run.
IN_TURN = [1, 1, 2, 3, 4, 4]


@pytest.fixture
def requests(monkeypatch):
    """The training requests of all front ends."""
    found, pack = [], Request.pack

    def record(request):
        if request.purpose == TRAIN:
            found.append(request)
        return pack(request)

    monkeypatch.setattr(Request, "pack", record)
    return found


def list_percents(requests):
    ratios = (ModelCodec(r.codec).shared_compressor.ratio or 0.0 for r in requests)
    return [round(100 * ratio, 6) for ratio in ratios]


class InTurn(FedAvg):
    def __init__(self):
        super().__init__(
            fraction_evaluate=0.0, min_train_nodes=1, min_available_nodes=1
        )

    def configure_train(self, server_round, *arguments):
        messages = super().configure_train(server_round, *arguments)
        ordered = sorted(messages, key=lambda message: message.metadata.dst_node_id)
        return [ordered[server_round % len(ordered)]]


def create_grid(num_clients=6):
    seeds = count(1)

    def step(arrays, _):
        rng = np.random.default_rng(next(seeds))
        return {"w": arrays["w"] + 0.001 * rng.standard_normal(START.shape, "f4")}

    return LoopbackGrid(app_of(step), num_clients, raise_errors=True)


def run(grid, num_rounds=6, inner=None, **settings):
    """Return the uplink's bytes by round."""
    strategy = Compressed(inner or InTurn(), downlink=None, seed=0, **settings)
    train(strategy, grid=grid, arrays=record_of(w=START), num_rounds=num_rounds)
    return [row["bytes_up"] for row in strategy.ledger.rounds()]


@pytest.mark.parametrize(
    ("absences", "expected"), [([0], 1), ([1, 2], 2), ([1, 1, 1, 99], 2), ([5, 9], 4)]
)
def test_the_mean_is_that_of_the_last_training_round(absences, expected):
    mean = MeanAbsence()
    mean.record_request(1, 3)
    for absence in absences:
        mean.record_request(2, absence)
    mean.record_request(7, 3)
    assert [mean.compute_before(round_) for round_ in (7, 8)] == [expected, 3]
    assert len(mean.by_round) == 2


def test_only_the_size_target_grows_with_the_absences(requests):
    default = run(create_grid())
    written = run(create_grid(), uplink=DEFAULT_UPLINK)
    assert list_percents(requests) == IN_TURN + [1] * 6
    # The error target needs over 4% here, so the larger size target costs nothing.
    assert default == pytest.approx(written, rel=0.02)


def test_a_custom_loop_gets_the_larger_target(requests):
    grid = CompressedGrid(create_grid(), downlink=None)
    train(InTurn(), grid=grid, arrays=record_of(w=START), num_rounds=6)
    assert list_percents(requests) == IN_TURN


def test_fedbuff_gets_the_larger_target(requests):
    run(create_grid(30), inner=FedBuff(2, 2, fraction_evaluate=0.0))
    assert set(list_percents(requests)) == {1, 2, 3, 4}


def test_the_legacy_api_gets_the_larger_target(requests):
    class LegacyInTurn(legacy.FedAvg):
        def configure_fit(self, server_round, parameters, client_manager):
            pairs = super().configure_fit(server_round, parameters, client_manager)
            return [pair for pair in pairs if pair[0].cid == f"c{server_round % 3}"]

    options = legacy.options(initial_parameters=legacy.large_parameters())
    strategy = Compressed(LegacyInTurn(**options), downlink=None)
    legacy.train(strategy, legacy.wrapped(legacy.LargeQuadratic), 5)
    assert list_percents(requests) == [1, 1, 2, 3, 3]


@pytest.mark.parametrize(
    ("settings", "percent"),
    [
        ({"preset": "compact"}, 1),
        ({"feedback": "plain"}, 2.5),
        ({"feedback": "ef21"}, 1),
    ],
    ids=str,
)
def test_other_settings_keep_their_target(settings, percent, requests):
    run(create_grid(), 3, **settings)
    assert list_percents(requests) == [percent] * 3


def test_a_server_optimizer_keeps_its_target(requests):
    inner = InTurn()
    inner.server_momentum = 0.9
    run(create_grid(), 3, inner)
    assert list_percents(requests) == [2.5] * 3


def test_a_written_rule_beside_auto_keeps_its_target(requests):
    strategy = Compressed(InTurn(), "w: waterfill(ratio=0.01); *: auto", downlink=None)
    app = app_of(lambda arrays, _: {n: x + 0.01 * x[::-1] for n, x in arrays.items()})
    train(strategy, app, arrays=record_of(w=START, v=START**3), num_rounds=3)
    assert [c.ratio for c in ModelCodec(requests[-1].codec).compressors] == [0.01, 0.02]


def test_a_resume_keeps_the_factor(requests, tmp_path):
    grid = create_grid()
    run(grid, 4, checkpoint=tmp_path / "run")
    run(grid, 6, resume=tmp_path / "run")
    assert list_percents(requests) == [1, 1, 2, 3, 4, 4]


@pytest.mark.parametrize("resumes", [False, True])
@pytest.mark.parametrize(
    "size",
    [
        "ratio=steps(0.01, at=3, then=0.04)",
        "ratio=steps(0.04, at=3, then=0.01)",
        "ratio=steps(0.001, at=3, then=0.004)",  # both are below the smallest message
        "bytes=steps(2000, at=3, then=6000)",
    ],
)
def test_the_bytes_of_an_error_target_stay_if_the_size_target_changes(
    size, resumes, tmp_path
):
    grid, path = create_grid(1), tmp_path / "run"
    settings = {"uplink": f"waterfill({size}, nmse=0.02)"}
    if resumes:
        for last in range(2, 6):
            sizes = run(grid, last, checkpoint=path, **settings)
            settings["resume"] = path
    else:
        sizes = run(grid, 5, **settings)
    assert sizes == pytest.approx([sizes[0]] * 5, rel=0.1)


@pytest.mark.parametrize(("first", "then"), [(0.02, 0.05), (0.05, 0.02)])
def test_a_size_target_alone_changes_at_once(first, then, requests):
    uplink = f"waterfill(ratio=steps({first}, at=3, then={then}))"
    sizes = run(create_grid(1), uplink=uplink)
    wanted = [START.nbytes * percent / 100 for percent in list_percents(requests)]
    assert sizes == pytest.approx(wanted, rel=0.2)


def test_a_widened_model_is_no_change_of_the_size_target():
    outcome = run_front_end("CompressedGrid", [START], strategy="FedAdam")
    first, widened = outcome.requests[::2]
    assert list_percents([first, widened]) == [2.5, 1.25]


def test_updates_of_a_widened_model_keep_their_size_in_later_rounds():
    rng = np.random.default_rng(0)
    start = rng.normal(size=(200, 200)).astype(np.float32)

    def step(arrays, _):
        trained = arrays["w"] + 0.01 * rng.normal(size=start.shape)
        return {"w": trained.astype(np.float32)}

    nodes = LoopbackGrid(app_of(step), 2)
    grid = CompressedGrid(nodes, "waterfill(ratio=0.05)", downlink=None)
    FedAdam(fraction_evaluate=0.0).start(grid, record_of(w=start), 10)
    sizes = [row["bytes_up"] / 2 for row in grid.ledger.rounds()]
    assert sizes == pytest.approx([0.05 * start.nbytes] * 10, rel=0.04)
