"""Error feedback under the faults that generated federations do not draw.

These are late and repeated requests, damaged messages, faults during evaluations, and
restarts from an older checkpoint. Each must act like a simpler fault that they do draw.
"""

import shutil
from collections import defaultdict
from dataclasses import replace

import pytest
import torch
from flwr.app import MetricRecord
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.clients import CompressionMod, ContextHome, FileHome
from fl_lowrank.errors import ProtocolError
from fl_lowrank.feedback import EF
from fl_lowrank.feedback_state.server import ServerFeedbackState
from fl_lowrank.strategies import Compressed
from fl_lowrank.tools.testing import (
    DUPLICATED,
    LOST,
    Fault,
    Faults,
    LoopbackGrid,
    RandomFaults,
    ScriptedFaults,
    late,
)
from fl_lowrank.wire.requests import Reply
from tests.support.downlink_runs import DOWNLINK, check_references
from tests.support.random_faults import ALL_FAULTS, NETWORK_FAULTS
from tests.support.small_runs import (
    logged,
    quadratic_app,
    run_state_of,
    train,
)

CLIENTS = {0, 1, 2}
METHODS = [
    ("ef", "sum"),
    ("ef21", "sum"),
    ("ef21", "per-node"),
    ("diana(rate=0.25)", "sum"),
    ("diana(rate=0.25)", "per-node"),
]


class Federation:
    """Three clients, and those whose updates the server has accepted, by round."""

    def __init__(
        self, feedback, faults=None, *, evaluates=False, folder=None, **settings
    ):
        self.home = FileHome(folder) if folder else ContextHome()
        app = quadratic_app([CompressionMod(memory=self.home)])
        self.grid = LoopbackGrid(app, len(CLIENTS), faults=faults)
        self.accepted = defaultdict(set)
        self.round = 1
        inner = FedAvg(
            fraction_evaluate=float(evaluates), train_metrics_aggr_fn=self._record
        )
        uplink = "w: topk(k=6)" if feedback.startswith("ef") else "w: randk(k=15)"
        self.strategy = Compressed(inner, uplink, feedback, seed=0, **settings)

    def _record(self, contents, _):
        self.accepted[self.round] = {int(c["metrics"]["loss"]) - 1 for c in contents}
        return MetricRecord()

    def _end_round(self, round_, _):
        self.round = round_ + 1

    def train(self, num_rounds, **options):
        options |= {"num_rounds": num_rounds, "evaluate_fn": self._end_round}
        return train(self.strategy, grid=self.grid, **options).arrays

    @property
    def server(self):
        return run_state_of(self.strategy).feedback_state

    def check_agreement(self):
        """Check the state of both ends, after an evaluation without faults."""
        total = 0.0
        for client, node in enumerate(self.grid.node_ids):
            with self.home.open(self.grid.contexts[node], self.server.run_id) as slot:
                assert slot.memory.pending is None
                assert (
                    slot.memory.base
                    == self.server.clients[f"partition-{client}"].applied
                )
                total += slot.memory.tensors["w"].double()
        if self.server.feedback.has_share:
            assert torch.dist(self.server.total["w"], total) < 1e-6 * total.norm()


def schedule_faults(*faults: Fault) -> Faults:
    """Return client 0's faults from round 2 on; the first exchange registers it."""
    return ScriptedFaults({(i, 0): fault for i, fault in enumerate(faults, 3)})


#: Each fault, and whether it costs the update.
FAULTS = {
    "lost reply": (Fault(reply=LOST), True),
    "late request": (Fault(request=late(1)), True),
    "overtaken request": (Fault(request=late(2)), True),
    "late reply": (Fault(reply=late(1)), True),
    "damaged reply": (Fault(damage_reply=True), True),
    "crash": (Fault(crash="before_save"), True),
    "offline": (Fault(offline=True), True),
    "repeated": (Fault(request=DUPLICATED, reply=DUPLICATED), False),
    "repeated later": (Fault(request=(0, 2), reply=(0, 1)), False),
}


@pytest.mark.parametrize("name", FAULTS)
@pytest.mark.parametrize("feedback", ["ef", "ef21"])
def test_a_fault_costs_at_most_its_own_update(feedback, name):
    fault, is_loss = FAULTS[name]
    simple = Fault(request=LOST) if is_loss else Fault()
    found = Federation(feedback, schedule_faults(fault, fault)).train(6)
    assert found == Federation(feedback, schedule_faults(simple, simple)).train(6)


@pytest.mark.parametrize(
    ("feedback", "memory", "in_files", "both_shard_sizes"),
    [(*m, True, "tiny shards") for m in METHODS[:2]]
    + [(*METHODS[0], True, "usual shards"), (*METHODS[2], False, "tiny shards")]
    + [(*m, False, "usual shards") for m in METHODS],
    indirect=["both_shard_sizes"],
)
@pytest.mark.usefixtures("both_shard_sizes")
def test_only_the_accepted_updates_leave_a_trace(feedback, memory, in_files, tmp_path):
    """The run equals one in which all other requests are lost."""
    folder = tmp_path if in_files else None
    faulty = Federation(
        feedback, NETWORK_FAULTS, evaluates=True, folder=folder, memory=memory
    )
    found = faulty.train(25)
    lost = [(2 * r, c) for r in range(1, 26) for c in CLIENTS - faulty.accepted[r]]
    assert 15 < len(lost) < 45
    losses = ScriptedFaults(dict.fromkeys(lost, Fault(request=LOST)))
    simple = Federation(feedback, losses, evaluates=True, memory=memory)
    assert found == simple.train(25)
    assert faulty.server.num_resets == 0


@pytest.mark.parametrize(
    ("feedback", "memory"),
    [*METHODS, ("ef21sgdm(momentum=0.3)", "sum"), ("dasha(rate=0.3)", "sum")],
)
def test_both_ends_agree_again_after_any_faults(feedback, memory, tmp_path):
    path = tmp_path / "new" / "checkpoint"
    run = Federation(
        feedback, evaluates=True, memory=memory, downlink=DOWNLINK, checkpoint=path
    )
    run.train(1)
    for start, goes_back in (0, False), (10, True), (20, False):
        run.grid.faults = replace(ALL_FAULTS, begin=run.grid.exchange + 2)
        run.train(start + 6, resume=path)
        if goes_back:
            shutil.copytree(path.parent, tmp_path / "old")
            run.grid.faults = replace(ALL_FAULTS, begin=run.grid.exchange + 2)
            run.train(start + 9, resume=path)
            shutil.copytree(tmp_path / "old", path.parent, dirs_exist_ok=True)
        run.grid.faults = Faults()
        run.train(start + 10, resume=path)
        assert run.accepted[start + 10] == CLIENTS
        run.check_agreement()
        check_references(run.grid, run.strategy)
    assert bool(run.server.num_resets) == (feedback != "ef" and memory == "sum")


def test_float32_rounding_does_not_accumulate_in_a_long_run():
    run = Federation("ef21", evaluates=True)
    run.train(100)
    run.check_agreement()
    assert run.server.num_resets == 0


class TrainingTwice(Faults):
    """Client 0 answers two copies of a request, and saves only its second update."""

    def at(self, exchange, node, attempt):
        if (exchange, node, attempt) == (3, 0, 0):
            return Fault(request=DUPLICATED, crash="after_reply")
        return Fault()


@pytest.mark.parametrize(("feedback", "memory"), METHODS[:3])
def test_an_applied_update_that_was_not_saved_counts_as_lost_state(feedback, memory):
    lost_state = schedule_faults(Fault(), Fault(lose_memory=True))
    expected = Federation(feedback, lost_state, memory=memory).train(5)
    resets = (feedback, memory) == ("ef21", "sum")
    for faults in schedule_faults(Fault(crash="after_reply")), TrainingTwice():
        run = Federation(feedback, faults, memory=memory)
        assert run.train(5) == expected
        assert [*map(len, run.accepted.values())] == [3, 3, 3 - resets, 3, 3]
        assert run.server.num_resets == resets


@pytest.mark.parametrize("evaluates", [False, True])
def test_a_discarded_residual_is_reported_once_despite_lost_replies(evaluates):
    faults = [Fault(crash="after_reply"), Fault(reply=LOST), Fault(reply=LOST)]
    if evaluates:
        faults = [f for fault in faults for f in (Fault(), fault)]
    with logged() as lines:
        Federation("ef", schedule_faults(*faults), evaluates=evaluates).train(7)
    assert sum("partition-0 discarded its residual" in line for line in lines) == 1


@pytest.mark.parametrize("feedback", ["ef", "ef21"])
def test_updates_that_the_inner_strategy_drops_count_as_applied(feedback):
    run = Federation(feedback, evaluates=True, linear=True)
    run.strategy.inner.aggregate_train = lambda *_: (None, None)
    run.train(2)
    run.check_agreement()
    assert [update.round for update in run.server.clients.values()] == [2, 2, 2]


def test_a_request_takes_one_reply():
    server = ServerFeedbackState(EF())
    reply = Reply.to(server.open_request("a"), update_id=1)
    server.close_request("a", reply)
    with pytest.raises(ProtocolError, match="late or repeated"):
        server.close_request("a", reply)


def test_the_refusal_of_a_repeated_request_is_no_failure(caplog):
    with caplog.at_level("INFO", "flwr"):
        faults = RandomFaults(0, duplicate_request=1.0, begin=2)  # in random order
        Federation("ef", faults).train(3)
    assert caplog.text.count("Received 3 results and 0 failures") == 3


def test_a_resume_without_the_clients_vectors_costs_no_round(tmp_path):
    run = Federation("ef21", memory="per-node", checkpoint=tmp_path / "run")
    run.train(2)
    shutil.rmtree(tmp_path / "run.memories")
    run.train(3, resume=tmp_path / "run")
    assert run.accepted[3] == CLIENTS
    assert run.server.num_resets == 1
