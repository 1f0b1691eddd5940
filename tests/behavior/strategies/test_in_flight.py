"""Loops that use ``push_messages`` and ``pull_messages``, with requests in flight."""

import gc
from collections.abc import Sequence
from pathlib import Path

import numpy as np
import pytest
from flwr.app import Array, ArrayRecord, ConfigRecord, Message, RecordDict

from fl_lowrank.clients import CompressionMod
from fl_lowrank.strategies import CompressedGrid
from fl_lowrank.tools.testing import Fault, LoopbackGrid, ScriptedFaults, late
from tests.support.small_runs import (
    LR,
    NUM_NODES,
    app_of,
    changing,
    logged,
    record_requests,
)


def model(number: int, size: int = 20_000) -> ArrayRecord:
    """Return one of a sequence of similar models."""
    w = np.random.default_rng(7).normal(size=size) + 0.01 * number
    return ArrayRecord({"w": Array(w.astype(np.float32))})


def federation(
    uplink: str | None = "*: natural()",
    node_configs: Sequence[dict[str, int]] | None = None,
    **settings: object,
) -> tuple[CompressedGrid, LoopbackGrid]:
    app = app_of(lambda arrays, partition: {"w": arrays["w"] * 0.99})
    loopback = LoopbackGrid(app, NUM_NODES, node_configs=node_configs)
    return CompressedGrid(loopback, uplink, **settings), loopback


def push(
    grid: CompressedGrid, arrays: ArrayRecord, nodes: Sequence[int], **config: int
) -> list[str]:
    """Push a training message to each node, and return the message IDs."""
    content = {"arrays": arrays, "config": ConfigRecord({"lr": LR, **config})}
    messages = [Message(RecordDict(dict(content)), node, "train") for node in nodes]
    return list(grid.push_messages(messages))


def test_reference_models_are_tracked_across_interleaved_requests() -> None:
    grid, loopback = federation(downlink=True)
    ids = [push(grid, model(i), [node]) for i, node in enumerate(loopback.node_ids)]
    for request in ids:
        assert len(grid.pull_messages(request)) == 1
    first = len(loopback.messages)
    for node in loopback.node_ids:
        grid.pull_messages(push(grid, model(5), [node]))
    sent = [m.array_bytes for m in loopback.messages[first:] if m.direction == "down"]
    assert max(sent) < 20_000  # a quarter of the model


def test_each_new_model_starts_a_round_if_the_loop_names_none() -> None:
    grid, loopback = federation()
    for number in (1, 2, 3):
        for node in loopback.node_ids:
            grid.pull_messages(push(grid, model(number), [node]))
    rows = grid.ledger.rounds()
    assert [(r["round"], r["num_replies"]) for r in rows] == [(1, 4), (2, 4), (3, 4)]


def test_give_up_allows_a_new_compressed_request() -> None:
    grid, loopback = federation()
    found = record_requests(loopback)
    node = loopback.node_ids[0]
    (first,) = push(grid, model(1), [node])
    push(grid, model(2), [node])
    assert len(found) == 1  # the second message has no request: the first is open
    grid.give_up([first])
    (request,) = push(grid, model(3), [node])
    assert len(found) == 2
    (reply,) = grid.pull_messages([request])
    assert reply.content["arrays"]["w"].shape == (20_000,)
    (error,) = grid.pull_messages([first])
    assert "given up" in error.error.reason


def test_replies_to_requests_from_before_a_restart_are_errors(tmp_path: Path) -> None:
    """A reply cannot be decoded without its request, which the restart has lost."""
    path = tmp_path / "checkpoint"
    grid, loopback = federation(checkpoint=path)
    node = loopback.node_ids[0]
    grid.pull_messages(push(grid, model(1), [node]))
    (before,) = push(grid, model(2), [node])
    grid = CompressedGrid(loopback, "*: natural()", resume=path)
    (error,) = grid.pull_messages([before])
    assert "before a restart" in error.error.reason
    (reply,) = grid.pull_messages(push(grid, model(3), [node]))
    assert not reply.has_error()


@pytest.mark.parametrize(
    ("name", "size", "dtype"),
    [("w", 20_000, "f8"), ("w", 10_000, "f4"), ("v", 20_000, "f4")],
    ids=["after FedAdam", "submodel", "next fragment"],
)
def test_a_resumed_loop_may_send_other_arrays_than_its_last(
    tmp_path: Path, name: str, size: int, dtype: str
) -> None:
    app = app_of(lambda arrays, partition: {n: 0.9 * x for n, x in arrays.items()})
    loopback = LoopbackGrid(app, 1)
    grid = CompressedGrid(loopback, checkpoint=tmp_path / "checkpoint")
    grid.pull_messages(push(grid, model(1), loopback.node_ids))
    grid.save()

    grid = CompressedGrid(loopback, resume=tmp_path / "checkpoint")
    x = model(2, size)["w"].numpy().astype(dtype)
    later = ArrayRecord({name: Array(x)})
    (reply,) = grid.pull_messages(push(grid, later, loopback.node_ids))
    found = reply.content["arrays"][name].numpy()
    assert found.dtype == x.dtype
    assert np.std(found - 0.9 * x) < 0.1 * np.std(0.1 * x)


def test_a_new_node_is_listed_once_it_has_registered(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The node may be busy for a long time, so its registration must not block."""
    grid, loopback = federation()
    *first, new = loopback.node_ids
    loopback.offline.add(new)
    grid.pull_messages(push(grid, model(1), first))
    loopback.offline.clear()
    monkeypatch.setattr(loopback, "send_and_receive", None)  # a blocking call fails
    busy = loopback.exchange + 1, 3
    loopback.faults = ScriptedFaults({busy: Fault(reply=late(3))})
    for number in (2, 3, 4):
        assert list(grid.get_node_ids()) == first
        grid.pull_messages(push(grid, model(number), first))
    assert list(grid.get_node_ids()) == loopback.node_ids
    found = record_requests(loopback)
    push(grid, model(5), [new])
    assert len(found) == 1


def test_a_killed_node_gets_its_key_back_under_a_new_id() -> None:
    """The old ID stays listed for about a minute, and must not block the loop."""
    grid, loopback = federation(node_configs=[{}, {}, {}, {"partition-id": 0}])
    old, *others, new = loopback.node_ids
    loopback.offline.add(new)
    grid.pull_messages(push(grid, model(1), [old, *others]))
    loopback.offline.clear()
    assert list(grid.get_node_ids()) == [old, *others]
    loopback.offline.add(old)
    num_exchanges = loopback.exchange
    assert list(grid.get_node_ids()) == [new, *others]
    assert loopback.exchange == num_exchanges  # no second registration


@pytest.mark.parametrize("uplink", [None, "*: natural()"])
def test_models_are_freed_even_if_some_replies_are_never_pulled(
    uplink: str | None,
) -> None:
    """The loop samples more clients than it needs, and uses only the first replies."""
    grid, loopback = federation(uplink)
    sent = []
    for number in range(6):
        arrays = model(number)
        sent.append(arrays["w"].data)
        ids = push(grid, arrays, loopback.node_ids)
        assert len(list(grid.pull_messages(ids[1:]))) == NUM_NODES - 1
    gc.collect()
    # With an uplink, the first model is kept to decode the outstanding reply.
    alive = {id(x.data) for x in gc.get_objects() if type(x) is Array}
    kept = [number for number, data in enumerate(sent[:-1]) if id(data) in alive]
    assert kept == ([] if uplink is None else [0])


def test_another_model_may_be_evaluated_within_a_round() -> None:
    grid, loopback = federation()
    for number in (1, 2):
        for node in loopback.node_ids:
            grid.pull_messages(push(grid, model(number), [node]))
            content = RecordDict({"arrays": model(9), "config": ConfigRecord()})
            messages = [Message(content, node, "evaluate")]
            grid.pull_messages(list(grid.push_messages(messages)))
    assert [row["num_replies"] for row in grid.ledger.rounds()] == [NUM_NODES] * 2


def test_a_compressed_reply_to_a_message_without_a_request_is_an_error() -> None:
    """A second message to a busy client carries no request."""
    replies = list[ArrayRecord]()

    def repeat(reply: Message) -> None:
        replies.append(reply.content["arrays"])
        reply.content["arrays"] = replies[0]

    app = app_of(lambda arrays, _: arrays, [changing(repeat, 0), CompressionMod()])
    loopback = LoopbackGrid(app, 1)
    grid = CompressedGrid(loopback, "*: natural()")
    push(grid, model(1), loopback.node_ids)
    (reply,) = grid.pull_messages(push(grid, model(2), loopback.node_ids))
    assert reply.has_error()


@pytest.mark.parametrize("failing", [{0}, {1}, {0, 1}], ids=["first", "last", "both"])
def test_replies_that_are_pulled_one_by_one_fail_only_if_all_are_errors(
    failing: set[int],
) -> None:
    broken = set[int]()

    def step(arrays: dict[str, np.ndarray], partition: int) -> dict[str, np.ndarray]:
        if partition in broken:
            raise OSError("no data")
        return {"w": 0.99 * arrays["w"]}

    loopback = LoopbackGrid(app_of(step), 2)
    grid = CompressedGrid(loopback, "*: natural()")
    grid.pull_messages(push(grid, model(1, 1000), loopback.node_ids))
    broken |= failing
    with logged() as lines:
        for request in push(grid, model(2, 1000), loopback.node_ids):
            grid.pull_messages([request])
    blames_compression = any("compression had changed" in line for line in lines)
    assert blames_compression == (failing == {0, 1})
