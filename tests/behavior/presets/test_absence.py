"""The default uplink's error target relaxes only for clients that return."""

from itertools import count

import numpy as np
import pytest
from flwr.app import ConfigRecord, Message, RecordDict
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.defaults import DEFAULT_UPLINK
from fl_lowrank.feedback_state.absence import AbsenceCounts
from fl_lowrank.strategies import Compressed, CompressedGrid
from fl_lowrank.tools.testing import LoopbackGrid
from tests.support import legacy_runs as legacy
from tests.support.small_runs import app_of, record_of, record_requests, train

#: Too large for the size floor, which would hide the error target.
START = np.random.default_rng(0).normal(size=(400, 250)).astype("f4")


def meets(target):
    """Match an error of at most the target; the search aims slightly below it."""
    return pytest.approx(0.9 * target, abs=0.1 * target)


TIGHT = meets(0.02)


class Scheduled(FedAvg):
    """Trains the given clients in each round."""

    def __init__(self, rounds):
        super().__init__(fraction_evaluate=0.0)
        self.rounds = rounds

    def configure_train(self, server_round, *arguments):
        messages = super().configure_train(server_round, *arguments)
        ordered = sorted(messages, key=lambda message: message.metadata.dst_node_id)
        return [ordered[client] for client in self.rounds[server_round - 1]]


def create_grid():
    seeds = count(1)

    def step(arrays, _):
        rng = np.random.default_rng(next(seeds))
        return {"w": arrays["w"] + 0.001 * rng.standard_normal(arrays["w"].shape, "f4")}

    return LoopbackGrid(app_of(step), 3, raise_errors=True)


def run(rounds, grid=None, **settings):
    """Return the ledger and the final weights of a run."""
    strategy = Compressed(Scheduled(rounds), downlink=None, seed=0, **settings)
    grid = grid or create_grid()
    result = train(
        strategy, grid=grid, arrays=record_of(w=START), num_rounds=len(rounds)
    )
    return strategy.ledger, result.arrays["w"].numpy()


def count_tight_updates(ledger):
    rows = [row for row in ledger.arrays() if row["reason"] == "long-absence"]
    return sum(row["bytes_dense"] for row in rows) / START.nbytes


class Loop:
    """A custom loop, which can skip rounds because its messages name them."""

    def __init__(self, start=START, **settings):
        self.nodes = create_grid()
        self.requests = record_requests(self.nodes)
        self.grid = CompressedGrid(self.nodes, downlink=None, **settings)
        self.start = start
        self.grid.begin(record_of(w=start))

    def push(self, round_, client=0, kind="train"):
        config = ConfigRecord({"server-round": round_})
        arrays = record_of(w=self.start + np.float32(0.001 * round_))
        content = RecordDict({"arrays": arrays, "config": config})
        message = Message(content, self.nodes.node_ids[client], kind)
        return self.grid.push_messages([message])

    def exchange(self, round_, client=0, kind="train"):
        """Return the error of a client's update."""
        (reply,) = self.grid.pull_messages(self.push(round_, client, kind))
        assert reply.has_content()
        return self.grid.ledger.error(round_)


def test_new_and_long_absent_clients_keep_the_tight_target():
    ledger, _ = run([[1], *[[0]] * 10, [1], [2], [1]])
    assert [ledger.error(12), ledger.error(13)] == [TIGHT, TIGHT]
    assert ledger.error(14) > 0.04
    assert count_tight_updates(ledger) == 2


def test_clients_that_return_within_ten_rounds_give_the_same_model():
    rounds = [[0], [1], *[[0]] * 7, [2], [0], [1], [2]]
    np.testing.assert_array_equal(run(rounds)[1], run(rounds, uplink=DEFAULT_UPLINK)[1])


@pytest.mark.parametrize(("preset", "nmse"), [("default", 0.02), ("compact", 0.1)])
def test_a_client_without_state_is_absent_since_the_start(preset, nmse):
    loop = Loop(preset=preset)
    for round_ in 9, 10, 15:
        loop.nodes.forget(loop.nodes.node_ids[0])
        error = loop.exchange(round_)
    assert error == meets(nmse)
    assert loop.exchange(20) > 2 * nmse  # the client has kept its residual
    assert count_tight_updates(loop.grid.ledger) == 1


def test_an_absent_client_has_no_bit_limit():
    loop = Loop(np.resize(START, (5001, 77)))
    loop.exchange(1)
    loop.exchange(10, client=1)  # so that long absences are not the majority
    assert loop.exchange(12) == TIGHT
    loop.exchange(13)
    assert [request.max_bits for request in loop.requests[-2:]] == [0.0, 1.0]


@pytest.mark.parametrize(
    "settings",
    [
        {"uplink": DEFAULT_UPLINK},
        {"feedback": "plain"},
        {"feedback": "ef21", "memory": "per-node"},
    ],
    ids=str,
)
def test_other_settings_hold_as_they_are(settings, tmp_path):
    if "memory" in settings:
        settings = settings | {"memory_dir": tmp_path}
    loop = Loop(**settings)
    for round_ in 1, 30, 31:
        loop.exchange(round_)
    assert not any(r.follows_absence or r.stateless_nmse for r in loop.requests)


def test_a_busy_client_is_not_absent():
    loop = Loop()
    slow = loop.push(1, client=1)
    loop.exchange(25)
    loop.exchange(25)  # so that long absences are not the majority
    assert len(list(loop.grid.pull_messages(slow))) == 1
    loop.exchange(26, client=1)
    assert count_tight_updates(loop.grid.ledger) == 1  # that of the other client


def test_an_evaluation_does_not_end_an_absence():
    loop = Loop()
    loop.exchange(1)
    loop.exchange(24, client=1)
    loop.exchange(24, kind="evaluate")
    assert loop.exchange(25) == TIGHT


def test_the_target_relaxes_again_after_tight_updates():
    loop = Loop()
    for round_ in 1, 2, 30, 31:
        loop.exchange(round_)
    assert loop.exchange(32) == meets(0.3)


def test_absences_survive_a_resume(tmp_path):
    rounds, grid = [[1], *[[0]] * 11, [1]], create_grid()
    run(rounds[:11], grid, checkpoint=tmp_path / "run")
    ledger, _ = run(rounds, grid, resume=tmp_path / "run")
    assert ledger.error(13) == TIGHT
    assert count_tight_updates(ledger) == 1


def test_one_short_gap_does_not_relax_the_target_of_a_rarely_sampled_fleet():
    loop = Loop()
    for client in 0, 1:
        loop.exchange(20, client)
    loop.exchange(21, client=2)
    assert loop.exchange(22) == TIGHT  # three of three requests followed an absence
    assert loop.exchange(23) == TIGHT
    assert loop.exchange(24) == TIGHT
    assert loop.exchange(25) == meets(0.3)  # three of six are not most


def test_the_absences_of_the_fleet_count_for_ten_rounds():
    absences = AbsenceCounts()
    absences.record_request(20, is_absent=True)
    assert [r for r in range(40) if absences.are_common(r)] == [*range(21, 31)]
    for round_ in range(21, 1000):
        absences.record_request(round_, is_absent=False)
    assert len(absences.by_round) == 11


def test_the_absences_of_the_fleet_survive_a_resume(tmp_path):
    first = Loop(checkpoint=tmp_path / "run")
    for client in range(3):
        first.exchange(20, client)
    first.exchange(21)
    resumed = CompressedGrid(first.nodes, downlink=None, resume=tmp_path / "run")
    resumed.begin(record_of(w=START))
    first.grid = resumed
    assert first.exchange(22) == TIGHT


def test_the_legacy_api_counts_absences():
    class Late(legacy.FedAvg):
        def configure_fit(self, server_round, parameters, client_manager):
            pairs = super().configure_fit(server_round, parameters, client_manager)
            wanted = "c1" if server_round == 12 else "c0"
            return [pair for pair in pairs if pair[0].cid == wanted]

    strategy = Compressed(
        Late(**legacy.options(fraction_evaluate=0.0)), downlink=None, seed=0
    )
    legacy.train(strategy, legacy.wrapped(), 13)
    rows = [r for r in strategy.ledger.arrays() if r["reason"] == "long-absence"]
    sizes = [x.nbytes for x in legacy.initial_model()]
    assert rows
    assert all(row["bytes_dense"] == sizes[int(row["array"])] for row in rows)
    assert strategy.ledger.error(12) <= 0.02
