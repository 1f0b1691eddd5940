"""Between sampling and sending: when message lifetimes start, and nodes that leave."""

import time
from collections.abc import Iterable
from typing import Any

import pytest
from flwr.app import Message

from fl_lowrank.downlink.server import Downlink
from fl_lowrank.research.consensus import CONSENSUS_KEY, Relay
from fl_lowrank.strategies import Compressed, Consensus
from fl_lowrank.tools.testing import LoopbackGrid
from fl_lowrank.wire.requests import HELLO, REQUEST_KEY, Request
from tests.support import decentralised_runs as federation
from tests.support.downlink_runs import DOWNLINK, UPLINK, inner
from tests.support.small_runs import NUM_NODES, logged, quadratic_app, train

TIMEOUT = 600.0


def compressed(grid: LoopbackGrid) -> None:
    grid.client_app = quadratic_app()
    strategy = Compressed(inner(), UPLINK, downlink=DOWNLINK, seed=0)
    train(strategy, grid=grid, num_rounds=3, timeout=TIMEOUT)


def consensus(grid: LoopbackGrid) -> None:
    grid.client_app = federation.App().app
    strategy = Consensus(federation.MIXING)
    strategy.start(grid, federation.initial(), 3, timeout=TIMEOUT)


@pytest.mark.parametrize(
    ("run", "cls", "slow"),
    [(compressed, Downlink, "send"), (consensus, Relay, "write")],
    ids=["Compressed", "Consensus"],
)
def test_lifetimes_start_after_all_messages_are_encoded(
    run: Any, cls: type, slow: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Encoding a large model can take minutes, which must not shorten the timeout."""
    written = 0.0
    write = getattr(cls, slow)

    def timed_write(*args: Any, **options: Any) -> Any:
        nonlocal written
        done = write(*args, **options)
        written = time.time()
        return done

    monkeypatch.setattr(cls, slow, timed_write)
    ends: list[tuple[float, float, float]] = []

    def record_deadline(message: Message) -> None:
        (config,) = message.content.config_records.values()
        key = REQUEST_KEY if REQUEST_KEY in config else CONSENSUS_KEY
        request = Request.unpack(config[key])
        if request.purpose != HELLO:
            end = message.metadata.created_at + message.metadata.ttl
            ends.append((end, request.deadline, written + TIMEOUT))

    grid = LoopbackGrid(quadratic_app(), NUM_NODES)
    grid.on_request = record_deadline
    run(grid)
    assert len(ends) >= 3 * NUM_NODES
    for end, deadline, earliest in ends:
        assert end == pytest.approx(deadline, abs=1e-3)
        assert earliest <= deadline < earliest + 60.0


class Leaving(LoopbackGrid):
    """Two nodes disconnect after they have been listed for round 2."""

    def push_messages(self, messages: Iterable[Message]) -> list[str]:
        if messages and self.exchange == 2:
            self.gone = set(self.node_ids[:2])
        return super().push_messages(messages)


class Rejecting(Leaving):
    """The messages to these nodes are rejected, as those that have expired are."""

    def push_messages(self, messages: Iterable[Message]) -> list[str]:
        pairs = zip(super().push_messages(messages), messages, strict=True)
        return ["" if m.metadata.dst_node_id in self.gone else i for i, m in pairs]


@pytest.mark.parametrize("kind", [Leaving, Rejecting])
@pytest.mark.parametrize("run", [compressed, consensus])
def test_a_node_that_has_left_is_not_taken_for_a_late_reply(
    run: Any, kind: type[LoopbackGrid]
) -> None:
    grid = kind(quadratic_app(), NUM_NODES)
    with logged() as lines:
        run(grid)
    assert grid.exchange > 2
    assert not any("late or repeated" in line for line in lines)
