"""The default uplink's limit of one bit per entry."""

from itertools import count

import numpy as np
import pytest
from flwr.serverapp.strategy import FedAvg, FedAvgM

from fl_lowrank import ModelCodec, Waterfill
from fl_lowrank.defaults import DEFAULT_UPLINK
from fl_lowrank.downlink.precision import Observations
from fl_lowrank.model.codec import layout_of
from fl_lowrank.parsing.scheduled import parse_scheduled
from fl_lowrank.rng import Rng
from fl_lowrank.strategies import Compressed
from fl_lowrank.strategies.precision.refactoring import RefactoringDetector
from fl_lowrank.strategies.precision.targets import choose_targets
from fl_lowrank.strategies.precision.uplink import Uplink
from fl_lowrank.tools.testing import LoopbackGrid
from tests.support.small_runs import app_of, record_of, record_requests, train

START = np.random.default_rng(0).normal(size=(20_000, 24)).astype("f4")
SPEC = "waterfill(ratio=0.01, nmse=0.003)"
LIMIT = 128_000


class OneClient(FedAvg):
    """Trains the given client in each round."""

    def __init__(self, *clients):
        super().__init__(fraction_evaluate=0.0)
        self.clients = clients

    def configure_train(self, server_round, *arguments):
        messages = super().configure_train(server_round, *arguments)
        ordered = sorted(messages, key=lambda message: message.metadata.dst_node_id)
        return [ordered[self.clients[server_round - 1]]]


def run(inner, num_rounds, start=START, scale=0.001, **settings):
    """Train with random updates; return the ledger's rounds and the requests."""
    seeds = count(1)

    def step(arrays, _):
        noise = np.random.default_rng(next(seeds)).standard_normal(start.shape, "f4")
        return {"w": arrays["w"] + scale * noise}

    grid = LoopbackGrid(app_of(step), 2)
    requests = record_requests(grid)
    strategy = Compressed(inner, downlink=None, seed=0, **settings)
    train(strategy, grid=grid, arrays=record_of(w=start), num_rounds=num_rounds)
    return strategy.ledger.rounds(), requests


def encode(codec, update):
    """Return the size and the NMSE of a message."""
    data, _ = codec.encode(update, {}, Rng(0))
    decoded = codec.decode(data, layout_of(update))
    error = sum((decoded[name] - x).square().sum() for name, x in update.items())
    return len(data), float(error / sum(x.square().sum() for x in update.values()))


def test_only_a_client_with_a_residual_is_limited():
    (first, second, newcomer), _ = run(OneClient(0, 0, 1), 3)
    assert 0.9 * LIMIT < second["bytes_up"] < 1.11 * LIMIT
    for unlimited in first, newcomer:
        assert unlimited["bytes_up"] > 1.5 * LIMIT
        assert unlimited["nmse"] < 0.005


@pytest.mark.parametrize(
    "settings",
    [
        {"uplink": DEFAULT_UPLINK},
        {"preset": "compact"},
        {"feedback": "plain"},
        {"feedback": "ef21"},
        {"inner": FedAvgM(fraction_evaluate=0.0, server_momentum=0.9)},
        {"start": START[:5000]},
    ],
    ids=lambda settings: next(iter(settings)),
)
def test_other_runs_have_no_limit(settings):
    defaults = {"inner": FedAvg(fraction_evaluate=0.0), "start": START[:6000]}
    _, requests = run(num_rounds=2, **defaults | settings)
    assert {request.max_bits for request in requests} == {0.0}


@pytest.mark.parametrize("cause", [None, "refactoring", "variates"])
def test_the_server_withholds_the_limit(cause, monkeypatch):
    if cause == "refactoring":
        monkeypatch.setattr(
            RefactoringDetector,
            "observe",
            lambda self, _: setattr(self, "is_found", True),
        )
    elif cause == "variates":
        monkeypatch.setattr(
            "fl_lowrank.strategies.precision.policy.sends_new_variates",
            lambda _: True,
        )
    _, requests = run(OneClient(0, 0), 2, START[:6000])
    assert requests[-1].max_bits == (0.0 if cause else 1.0)


def test_nothing_changes_after_round_20():
    uplink = Uplink(parse_scheduled(DEFAULT_UPLINK), "", (), is_default=True)
    assert choose_targets(uplink, Observations(), 19).max_bits == 1.0
    assert choose_targets(uplink, Observations(), 21).max_bits == 0.0


@pytest.mark.parametrize(
    ("start", "scale"),
    [
        pytest.param(START, 2.0, id="large update"),
        pytest.param(START, 0.6, id="large only with the limit"),
        pytest.param(abs(START) + 0.3, 0.04, id="positive"),
        pytest.param(START.ravel(), 0.1, id="flat"),
    ],
)
def test_the_limit_does_not_increase_the_bytes(start, scale):
    limited, unlimited = (
        run(OneClient(0, 0), 2, start, scale, uplink=spec)[0][-1]["bytes_up"]
        for spec in ("auto", DEFAULT_UPLINK)
    )
    assert limited <= 1.05 * unlimited  # the tolerance of the rate control


@pytest.mark.parametrize(
    "server",
    [{}, {"told": Waterfill(overall=0.2)}],
    ids=["search", "step"],
)
def test_the_limit_covers_all_shards_but_no_frozen_array(server, monkeypatch):
    monkeypatch.setenv("FL_LOWRANK_SHARD_BYTES", "2000000")
    update = {str(i): Rng(i).normal(400_000) ** 3 for i in range(3)}
    update["frozen"] = 0.0 * update["0"]
    size, _ = encode(ModelCodec(SPEC, **server).with_bit_limit(1.0), update)
    assert 0.9 * 150_000 <= size <= 1.11 * 150_000


def test_the_limit_is_dropped_if_it_would_make_an_array_uneven():
    """Relative precision would persist, and cost more than the later error targets."""
    rounds, _ = run(OneClient(0, 0), 2, START**3, 0.1)
    assert 0.002 < rounds[-1]["nmse"] < 0.005


def test_most_does_not_increase_the_bytes_of_a_large_update():
    limited, unlimited = (
        run(OneClient(0), 1, START[:2000], 2.0, uplink=spec)[0][-1]["bytes_up"]
        for spec in ("waterfill(ratio=0.01, nmse=0.003, most=6000)", SPEC)
    )
    assert limited <= unlimited


def test_the_limit_yields_to_the_last_error_target():
    update = {"w": Rng(0).normal(2_000_000)}
    size, nmse = encode(ModelCodec(SPEC).with_bit_limit(0.6), update)
    assert size > 150_000
    assert 0.25 < nmse <= 0.3
