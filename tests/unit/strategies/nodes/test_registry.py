"""Registration, which maps node IDs to stable client keys."""

import tracemalloc

import pytest
from flwr.app import Context, Error, Message
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg

import fl_lowrank
from fl_lowrank.capabilities import Capabilities
from fl_lowrank.clients import CompressionMod
from fl_lowrank.errors import ProtocolError
from fl_lowrank.flower.internals import ClientAppCallable, ErrorCode
from fl_lowrank.strategies import Compressed
from fl_lowrank.strategies.nodes import registry as registry_module
from fl_lowrank.strategies.nodes.node_record import Registration
from fl_lowrank.strategies.nodes.registration import Registrar
from fl_lowrank.strategies.nodes.registry import ClientRegistry
from fl_lowrank.tools.testing import (
    LOST,
    EventKind,
    Fault,
    LoopbackGrid,
    ScriptedFaults,
)
from fl_lowrank.tools.testing.transport import set_metadata
from fl_lowrank.wire.requests import REQUEST_KEY
from tests.support.small_runs import NUM_NODES, logged, quadratic_app, train
from tests.support.work import TracedInt, TracedStr, count_lines

FID = bytes(16)


def requested_nodes(grid: LoopbackGrid) -> list[int]:
    kinds = (EventKind.REQUEST_DELIVERED, EventKind.UNREACHABLE)
    return [e.node for e in grid.events if e.kind in kinds]


def grid_of(num_nodes: int, **options: object) -> LoopbackGrid:
    return LoopbackGrid(quadratic_app(), num_nodes, **options)


def test_nodes_are_asked_once_and_ordered_by_their_key() -> None:
    grid = grid_of(12)
    registry = ClientRegistry()
    registrar = Registrar(registry)
    for _ in range(3):
        assert registrar.refresh(grid, FID, 10.0) == grid.node_ids
    assert sorted(requested_nodes(grid)) == list(range(12))
    assert [registry.client_key(n) for n in grid.node_ids[:3]] == [
        "partition-0",
        "partition-1",
        "partition-2",
    ]
    assert grid.node_ids != sorted(grid.node_ids)


def test_a_node_without_a_partition_is_known_by_its_id() -> None:
    grid = grid_of(1, node_configs=[{}])
    del grid.contexts[grid.node_ids[0]].node_config["partition-id"]
    registry = ClientRegistry()
    registrar = Registrar(registry)
    registrar.refresh(grid, FID, 10.0)
    assert registry.client_key(grid.node_ids[0]) == f"node-{grid.node_ids[0]}"


def test_late_node_is_registered() -> None:
    grid = grid_of(3)
    late = grid.node_ids[1]
    grid.offline.add(late)
    registrar = Registrar(ClientRegistry())
    assert registrar.refresh(grid, FID, 10.0) == [grid.node_ids[0], grid.node_ids[2]]
    grid.offline.clear()
    assert registrar.refresh(grid, FID, 10.0) == grid.node_ids
    assert requested_nodes(grid).count(1) == 1


def test_a_restarted_node_keeps_its_key_under_a_new_id() -> None:
    """An unauthenticated SuperNode gets a new node id at each start."""
    first = grid_of(3, seed=1)
    registry = ClientRegistry()
    registrar = Registrar(registry)
    registrar.refresh(first, FID, 10.0)
    second = grid_of(3, node_ids=[*first.node_ids[:2], 12345])
    assert registrar.refresh(second, FID, 10.0) == second.node_ids
    assert registry.client_key(12345) == "partition-2"
    assert requested_nodes(second) == [2]
    # If the old ID reappears, it has no key until it registers again.
    assert registry.client_key(first.node_ids[2]) == f"node-{first.node_ids[2]}"


def test_node_that_restarts_before_its_failure_is_detected_keeps_its_key() -> None:
    """A killed SuperNode counts as connected for a minute."""
    grid = grid_of(4, node_configs=[{}, {}, {}, {"partition-id": 0}])
    back = grid.node_ids[3]  # node 0 after its restart
    grid.offline.add(back)
    registry = ClientRegistry()
    registrar = Registrar(registry)
    registrar.refresh(grid, FID, 10.0)
    grid.offline.clear()
    grid.faults = ScriptedFaults({(3, 0): Fault(reply=())})  # the old ID is silent
    nodes = registrar.refresh(grid, FID, 10.0)
    assert nodes == [back, *grid.node_ids[1:3]]
    assert registry.client_key(back) == "partition-0"
    assert registrar.refresh(grid, FID, 10.0) == nodes
    assert grid.exchange == 3  # the dead node is not retried yet


def test_duplicate_keys_are_disambiguated() -> None:
    grid = grid_of(3, node_configs=[{}, {}, {"partition-id": 0}])
    registry = ClientRegistry()
    registrar = Registrar(registry)
    nodes = registrar.refresh(grid, FID, 10.0)
    assert sorted(nodes) == sorted(grid.node_ids)
    keys = {registry.client_key(n) for n in nodes}
    assert len(keys) == 3
    assert {"partition-0", "partition-1"} < keys


def test_nodes_that_do_not_answer_are_asked_again_after_a_while(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    faults = ScriptedFaults({(1, 1): Fault(reply=()), (2, 1): Fault(offline=True)})
    grid = grid_of(3, faults=faults)
    registrar = Registrar(ClientRegistry())
    others = [grid.node_ids[0], grid.node_ids[2]]
    assert registrar.refresh(grid, FID, 10.0) == others
    assert registrar.refresh(grid, FID, 10.0) == others
    assert grid.exchange == 1  # not asked so soon
    monkeypatch.setattr(registry_module, "RETRY_SECONDS", 0.0)
    assert registrar.refresh(grid, FID, 10.0) == others
    assert registrar.refresh(grid, FID, 10.0) == grid.node_ids
    assert grid.exchange == 3


def test_requests_to_a_silent_node_back_off(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Each request to it blocks until the timeout, which delays the other nodes."""
    now = 0.0
    waits: list[float] = []
    faults = ScriptedFaults({(i, 1): Fault(reply=()) for i in range(1, 99)})
    grid = grid_of(3, faults=faults)
    original = grid.send_and_receive

    def send_and_receive(messages: object, *, timeout: float) -> object:
        nonlocal now
        now += timeout
        waits.append(timeout)
        return original(messages, timeout=timeout)

    monkeypatch.setattr(grid, "send_and_receive", send_and_receive)
    monkeypatch.setattr(registry_module.time, "monotonic", lambda: now)
    registrar = Registrar(ClientRegistry())
    others = [grid.node_ids[0], grid.node_ids[2]]
    for _ in range(3600):  # one hour, plus the time spent waiting
        for _ in range(2):  # as Flower's sampling does
            assert registrar.refresh(grid, FID, 150.0) == others
        now += 1.0
    assert waits[:3] == [150.0, 30.0, 30.0]
    assert len(waits) <= 9


def test_slow_clients_register_through_late_replies(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The TTL exceeds the timeout, since Flower logs errors for expired requests."""
    grid, ttls = grid_of(2), list[float]()
    grid.on_request = lambda message: ttls.append(message.metadata.ttl)

    def send_and_receive(messages: list[Message], *, timeout: float) -> list[Message]:
        del timeout  # it expires before any node replies
        grid.push_messages(messages)
        return []

    monkeypatch.setattr(grid, "send_and_receive", send_and_receive)
    registrar = Registrar(ClientRegistry())
    assert registrar.refresh(grid, FID, 10.0) == []
    assert registrar.refresh(grid, FID, 10.0) == grid.node_ids
    assert ttls == [3600.0] * 2  # each was asked once


def test_release_of_a_client_is_logged() -> None:
    def other(
        message: Message, context: Context, call_next: ClientAppCallable
    ) -> Message:
        reply = call_next(message, context)
        reply.content[REQUEST_KEY]["version"] = "0.9.1"
        return reply

    grid = grid_of(1)
    grid.client_app = quadratic_app([other, CompressionMod()])
    with logged() as lines:
        Registrar(ClientRegistry()).refresh(grid, FID, 10.0)
    assert any("runs fl-lowrank 0.9.1" in line for line in lines)


def test_no_registration_at_all_is_an_error() -> None:
    grid = grid_of(2)
    grid.client_app = quadratic_app([])
    with pytest.raises(ProtocolError, match="none of 2 nodes registered"):
        Registrar(ClientRegistry()).refresh(grid, FID, 10.0)


@pytest.mark.parametrize("kind", ["train.fit", "evaluate", "query.size"])
def test_registration_uses_the_message_type_of_the_app(kind: str) -> None:
    """Flower calls no mod for a message that the app has no function for."""
    app = ClientApp(mods=[CompressionMod()])
    category, _, action = kind.partition(".")
    getattr(app, category)(*[action] if action else [])(lambda message, _: message)
    grid = LoopbackGrid(app, 3)
    registrar = Registrar(ClientRegistry())
    with pytest.raises(ProtocolError, match="none of 3 nodes registered"):
        registrar.refresh(grid, FID, 10.0)
    grid.offline.add(grid.node_ids[2])
    assert registrar.refresh(grid, FID, 10.0, kind) == grid.node_ids[:2]
    grid.offline.clear()
    # The registry remembers the type that worked.
    assert registrar.refresh(grid, FID, 10.0, "train.other") == grid.node_ids


def test_crashed_process_is_not_mistaken_for_a_missing_mod(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A simulation reports a crashed worker with this code."""
    code, asked = ErrorCode.UNKNOWN, 0

    def crash_twice(
        message: Message, context: Context, call_next: ClientAppCallable
    ) -> Message:
        nonlocal asked
        asked += 1
        if asked > 2:
            return call_next(message, context)
        return Message(Error(code, "ClientApp stopped responding."), reply_to=message)

    grid = grid_of(2)
    grid.client_app = quadratic_app([crash_twice, CompressionMod()])
    registrar = Registrar(ClientRegistry())
    with logged() as lines:
        assert registrar.refresh(grid, FID, 10.0) == []
    (line,) = (line for line in lines if "ClientApp stopped responding" in line)
    assert "and 1 more" in line
    monkeypatch.setattr(registry_module, "RETRY_SECONDS", 0.0)
    assert registrar.refresh(grid, FID, 10.0) == grid.node_ids


@pytest.mark.parametrize("away", ["silent", "unreachable"])
def test_dead_node_listed_first_does_not_end_registration(
    away: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Flower lists killed SuperNodes for a minute, and those still starting."""
    now = [0.0]
    lost = {(1, 0): Fault(reply=())} if away == "silent" else {}
    grid = grid_of(3, faults=ScriptedFaults(lost))
    ids = list(grid.node_ids)
    if away == "unreachable":
        grid.offline.add(ids[0])
    monkeypatch.setattr(registry_module.time, "monotonic", lambda: now[0])
    monkeypatch.setattr(grid, "get_node_ids", lambda: ids[:1])
    registrar = Registrar(ClientRegistry())
    with logged() as lines:
        assert registrar.refresh(grid, FID, 10.0) == []
        assert registrar.refresh(grid, FID, 10.0) == []  # it is not asked again yet
    assert len(lines) == 1
    assert "none of 1 nodes registered (no answer within 10 s)" in lines[-1]
    assert "mods" not in lines[-1]  # nothing suggests a problem with the mods
    monkeypatch.setattr(grid, "get_node_ids", lambda: ids)
    assert registrar.refresh(grid, FID, 10.0) == ids[1:]
    grid.offline.clear()
    now[0] += 40.0
    assert registrar.refresh(grid, FID, 10.0) == ids


def test_contested_key_passes_to_the_other_node_if_its_holder_leaves(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    grid = grid_of(3, node_configs=[{}, {}, {"partition-id": 0}])
    registry = ClientRegistry()
    registrar = Registrar(registry)
    registrar.refresh(grid, FID, 10.0)
    other = grid.node_ids[1]
    holder, rival = sorted({*grid.node_ids} - {other}, key=registry.client_key)
    assert registry.client_key(holder) == "partition-0"
    assert registry.client_key(rival) == f"partition-0@{rival}"
    grid.offline.add(holder)
    assert registrar.refresh(grid, FID, 10.0) == [rival, other]
    assert registry.client_key(rival) == "partition-0"
    # When the former holder returns, it gets the suffixed key.
    grid.offline.clear()
    monkeypatch.setattr(registry_module, "RETRY_SECONDS", 0.0)
    assert len(registrar.refresh(grid, FID, 10.0)) == 3
    assert registry.client_key(holder) == f"partition-0@{holder}"


def test_one_node_without_the_mod_does_not_end_a_run() -> None:
    """Nodes that registered earlier may return, so the registry keeps waiting."""
    faults = ScriptedFaults({(i, 2): Fault(reply=()) for i in range(1, 9)})
    grid = grid_of(3, faults=faults)
    registrar = Registrar(ClientRegistry())
    assert registrar.refresh(grid, FID, 10.0) == grid.node_ids[:2]
    grid.offline.update(grid.node_ids[:2])
    assert registrar.refresh(grid, FID, 10.0) == []
    grid.offline.clear()
    assert registrar.refresh(grid, FID, 10.0) == grid.node_ids[:2]


def test_no_nodes_is_not_an_error_yet() -> None:
    grid = grid_of(2)
    grid.offline.update(grid.node_ids)
    assert Registrar(ClientRegistry()).refresh(grid, FID, 10.0) == []


def test_replies_are_attributed_to_the_addressee_of_the_request() -> None:
    """Flower's error replies come from the SuperLink, not from the node."""
    grid = grid_of(2)

    def claim(reply: Message) -> None:
        set_metadata(reply, src_node_id=grid.node_ids[0])

    grid.on_reply = claim
    registry = ClientRegistry()
    registrar = Registrar(registry)
    assert registrar.refresh(grid, FID, 10.0) == grid.node_ids
    assert registry.client_key(grid.node_ids[1]) == "partition-1"


def test_node_that_restarts_during_a_run_keeps_its_key() -> None:
    """The client loses its residual, which error feedback tolerates."""
    grid = grid_of(NUM_NODES)
    strategy = Compressed(FedAvg(), "topk(fraction=0.5)", seed=0)
    old = grid.node_ids[2]

    class Restarting(LoopbackGrid):
        def get_node_ids(self) -> list[int]:
            if self.exchange == 4 and old in self.contexts:  # before round 3
                context = self.contexts.pop(old)
                context.node_id = 999
                self.contexts[999] = context
                self.node_ids[2] = 999
                self._index[999] = self._index.pop(old)
                self.forget(999)
            return super().get_node_ids()

    grid.__class__ = Restarting
    train(strategy, grid=grid, num_rounds=4)
    clients = {e.client for e in strategy.ledger.entries}
    assert clients == {f"partition-{i}" for i in range(NUM_NODES)}
    assert [r["num_replies"] for r in strategy.ledger.rounds()] == [4] * 4
    assert [r["dropped"] for r in strategy.ledger.rounds()] == [0] * 4


def test_registration_scales_to_many_nodes() -> None:
    """Guards against a scan of all keys for each node, which is quadratic."""

    def count_lines_per_node(num_nodes: int) -> float:
        registry, nodes = ClientRegistry(), [*map(TracedInt, range(num_nodes))]
        keys = {node: TracedStr(f"partition-{node}") for node in nodes}
        with count_lines() as work:
            for node, key in keys.items():
                found = Registration(key, fl_lowrank.__version__, Capabilities())
                registry.record_claim(node, found)
            registry.settle_claims(nodes, set(nodes), alive=())
        assert registry.client_key(nodes[-1]) == keys[nodes[-1]]
        return work.lines / num_nodes

    assert count_lines_per_node(2000) < 1.5 * count_lines_per_node(100)


def test_only_a_long_silence_causes_a_warning(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A client process needs a few seconds to start."""
    now = [100.0]
    monkeypatch.setattr(registry_module.time, "monotonic", lambda: now[0])
    lost = {(exchange, i): Fault(reply=LOST) for exchange in (1, 2) for i in range(3)}
    grid = grid_of(3, faults=ScriptedFaults(lost))
    registrar = Registrar(ClientRegistry())
    with logged() as lines:
        registrar.register_idle_nodes(grid, FID, 600.0)
        for now[0], num_lines in ((107.0, 0), (120.0, 0), (140.0, 1), (150.0, 1)):
            assert registrar.available_nodes(grid, FID, 600.0) == []
            assert len(lines) == num_lines
    assert "none of 3 nodes registered (no answer within 40 s)" in lines[0]
    now[0] = 210.0  # the third request is due
    assert registrar.available_nodes(grid, FID, 600.0) == grid.node_ids


def test_a_poll_does_not_read_the_records_of_departed_nodes() -> None:
    def measure_poll(num_departed: int) -> tuple[int, int]:
        grid, registry = grid_of(3), ClientRegistry()
        for node in range(num_departed):
            registry.assume_registered(TracedInt(node))
        registrar = Registrar(registry)
        registrar.refresh(grid, FID, 10.0)
        tracemalloc.start()  # a copy of a dict's keys executes no lines
        try:
            with count_lines() as work:
                assert registrar.available_nodes(grid, FID, 10.0) == grid.node_ids
            return work.lines, tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()

    (few_lines, few_bytes), (lines, num_bytes) = measure_poll(10), measure_poll(20_000)
    assert lines < 2 * few_lines
    assert num_bytes < few_bytes + 20_000
