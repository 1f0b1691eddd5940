"""Only the holder of a reference is sent a delta from it."""

import shutil
from collections import defaultdict
from types import SimpleNamespace

import numpy as np
import pytest
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.clients import CompressionMod
from fl_lowrank.strategies import Compressed, CompressedGrid
from fl_lowrank.strategies.nodes import registration, simulated
from fl_lowrank.tools.testing import LoopbackGrid
from fl_lowrank.wire.requests import PROOF_KEY, REQUEST_KEY
from tests.support.downlink_runs import broadcast_in
from tests.support.fleet import WEIGHTS, create_messages
from tests.support.owners import describe, shrink
from tests.support.small_runs import app_of, logged, record_of, record_requests

OLD, NEW, THIRD = 10, 11, 12


class Namesakes(LoopbackGrid):
    """Three nodes with one partition-id and separate folders; one is connected."""

    def __init__(self, folder, outer_mods=(), step=shrink):
        self.folder = folder
        self.received = defaultdict(list)
        nodes = [OLD, NEW, THIRD]
        configs = [
            {"partition-id": 0, "fl-lowrank-memory-dir": str(folder / str(node))}
            for node in nodes
        ]
        app = app_of(step, [self.record, *outer_mods, CompressionMod()])
        super().__init__(app, 3, node_ids=nodes, node_configs=configs)
        self.connect(OLD)

    def record(self, message, context, call_next):
        if sent := broadcast_in(message):
            self.received[context.node_id].append(describe(sent))
        return call_next(message, context)

    def connect(self, node):
        self.offline = set(self.node_ids) - {node}

    def clone_folder(self):
        shutil.copytree(self.folder / str(OLD), self.folder / str(NEW))


def train(grid, node, round_):
    (reply,) = grid.send_and_receive(create_messages([node], round_))
    assert not reply.has_error()


@pytest.mark.parametrize("resumes", [False, True])
@pytest.mark.parametrize(
    ("cloned_after", "expected"), [(None, "first"), (1, "first"), (2, "delta")]
)
def test_a_new_node_needs_the_last_reference(tmp_path, cloned_after, expected, resumes):
    nodes = Namesakes(tmp_path)
    grid = CompressedGrid(nodes, checkpoint=tmp_path / "run.ckpt")
    for round_ in 1, 2:
        train(grid, OLD, round_)
        if round_ == cloned_after:
            nodes.clone_folder()
    if resumes:
        grid = CompressedGrid(nodes, resume=tmp_path / "run.ckpt")
    nodes.connect(NEW)
    with logged() as lines:
        train(grid, NEW, 3)
        train(grid, NEW, 4)
    assert nodes.received[NEW] == [expected, "delta"]
    assert any("key partition-0" in line for line in lines) == (expected == "first")

    nodes.connect(OLD)  # the former owner must not learn its successor's model either
    train(grid, OLD, 5)
    assert nodes.received[OLD] == ["first", "delta", "first"]


@pytest.mark.parametrize(("replays", "expected"), [(False, "first"), (True, "delta")])
@pytest.mark.parametrize("proof", [None, "text", b"short", bytes(32)])
def test_only_replays_make_a_proof_unnecessary(tmp_path, proof, replays, expected):
    def replace_proof(message, context, call_next):
        reply = call_next(message, context)
        answer = reply.content.config_records.get(REQUEST_KEY, {})
        if answer.pop(PROOF_KEY, None) and proof is not None:
            answer[PROOF_KEY] = proof
        return reply

    nodes = Namesakes(tmp_path, [replace_proof])
    grid = CompressedGrid(nodes, replays=replays)
    train(grid, OLD, 1)
    nodes.clone_folder()
    nodes.connect(NEW)
    train(grid, NEW, 2)
    assert nodes.received[NEW] == [expected]


@pytest.mark.parametrize(("is_clone", "expected"), [(False, "first"), (True, "delta")])
def test_replays_after_a_resume_do_not_waive_the_proof(tmp_path, is_clone, expected):
    nodes, path = Namesakes(tmp_path), tmp_path / "run.ckpt"
    grid = CompressedGrid(nodes, checkpoint=path, replays=False)
    train(grid, OLD, 1)
    train(grid, OLD, 2)
    grid.save()
    if is_clone:
        nodes.clone_folder()
    nodes.connect(NEW)
    train(CompressedGrid(nodes, resume=path, replays=True), NEW, 3)
    assert nodes.received[NEW] == [expected]


@pytest.mark.parametrize("num_nodes", [3, 20])
def test_a_resumed_simulation_keeps_its_references(tmp_path, monkeypatch, num_nodes):
    """Of the larger simulation, only 16 nodes register."""
    monkeypatch.setattr(simulated.nodes_by_partition, "__defaults__", (17,))
    path, received = tmp_path / "run.ckpt", []
    app = app_of(shrink, [CompressionMod(memory=tmp_path / "state")])
    for round_, resume in (1, None), (2, path):
        nodes = LoopbackGrid(app, num_nodes, seed=round_)  # with new node IDs
        nodes.on_request = lambda message: received.append(broadcast_in(message))
        grid = CompressedGrid(nodes, checkpoint=path, resume=resume)
        received.clear()
        with logged() as lines:
            grid.send_and_receive(create_messages(nodes.node_ids, round_))
        grid.save()
    assert received.count(None) == min(num_nodes, 16)
    assert [describe(sent) for sent in received if sent] == num_nodes * ["delta"]
    assert not any("could not prove" in line for line in lines)


def test_a_proof_is_valid_for_one_node(tmp_path):
    proofs = []

    def repeat_proof(message, context, call_next):
        reply = call_next(message, context)
        answer = reply.content.config_records.get(REQUEST_KEY, {})
        if PROOF_KEY in answer:
            proofs.append(answer[PROOF_KEY])
        elif proofs:
            answer[PROOF_KEY] = proofs[0]
        return reply

    nodes = Namesakes(tmp_path, [repeat_proof])
    grid = CompressedGrid(nodes)
    train(grid, OLD, 1)
    nodes.clone_folder()
    nodes.connect(NEW)
    assert grid.get_node_ids() == [NEW]
    nodes.connect(THIRD)
    train(grid, THIRD, 2)
    assert len(proofs) == 1
    assert nodes.received[THIRD] == ["first"]


@pytest.mark.parametrize("refuses", [False, True])
def test_a_late_reply_of_the_former_owner_changes_nothing(tmp_path, refuses):
    nodes = Namesakes(tmp_path)
    grid = CompressedGrid(nodes)
    grid.begin(record_of(w=WEIGHTS))
    train(grid, OLD, 1)
    if refuses:
        shutil.rmtree(tmp_path / str(OLD))
    ids = grid.push_messages(create_messages([OLD], 2))
    nodes.connect(NEW)
    grid.get_node_ids()
    grid.pull_messages(grid.push_messages(create_messages([NEW], 3)))
    nodes.offline.discard(OLD)
    (late,) = grid.pull_messages(ids)
    assert late.has_error() == refuses
    train(grid, NEW, 4)
    assert nodes.received == {OLD: ["first", "delta"], NEW: ["first", "delta"]}


@pytest.mark.parametrize("downlink", ["auto", None])
def test_a_new_node_learns_nothing_of_the_known_masks(tmp_path, downlink):
    mask = np.random.default_rng(0).random(WEIGHTS.shape) < 0.5
    nodes = Namesakes(tmp_path, step=lambda arrays, _: {"w": 0.9 * mask * arrays["w"]})
    grid = CompressedGrid(nodes, downlink=downlink)
    requests = record_requests(nodes)
    train(grid, OLD, 1)
    train(grid, OLD, 2)
    assert requests[-1].known_masks
    nodes.connect(NEW)
    train(grid, NEW, 3)
    assert not requests[-1].known_masks


def test_the_log_names_the_key_of_a_late_twin_at_once(tmp_path):
    nodes = Namesakes(tmp_path)
    grid = CompressedGrid(nodes)
    train(grid, OLD, 1)
    nodes.offline.discard(NEW)
    with logged() as lines:
        assert grid.get_node_ids() == grid.get_node_ids() == [OLD]
    (line,) = lines
    assert f"node {NEW} reports the client key partition-0" in line


def test_twins_do_not_end_a_resumed_run(tmp_path, monkeypatch):
    monkeypatch.setattr(registration, "needs_liveness_polling", lambda grid: True)
    nodes = Namesakes(tmp_path)
    nodes.get_nodes = lambda: [
        SimpleNamespace(node_id=n, last_activated_at="once")
        for n in nodes.get_node_ids()
    ]
    nodes.offline.clear()
    path, initial = tmp_path / "run.ckpt", record_of(w=WEIGHTS)
    Compressed(FedAvg(), checkpoint=path, seed=0).start(nodes, initial, 1)
    nodes.offline.add(OLD)
    resumed = Compressed(FedAvg(), resume=path, seed=0)
    resumed.start(nodes, initial, 2)
    assert resumed.ledger.round(2)["num_replies"] == 2


@pytest.mark.parametrize("is_deployed", [False, True])
def test_registration_is_off_or_the_log_says_why(tmp_path, monkeypatch, is_deployed):
    monkeypatch.setattr(registration, "is_deployed", lambda: is_deployed)
    grid = CompressedGrid(Namesakes(tmp_path), registration=False)
    with logged() as lines:
        train(grid, OLD, 1)
        train(grid, OLD, 2)
    assert set(grid.ledger.clients) == {f"node-{OLD}" if is_deployed else "partition-0"}
    assert sum("registration=False" in line for line in lines) == (not is_deployed)
