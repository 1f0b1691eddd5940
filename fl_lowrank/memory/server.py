"""The server's side of the memory protocol.

`Memories` knows the last applied turn of each client and, for feedbacks with a share,
the sum of all clients' memories. A round is a transaction: its turns are staged, then
all applied or none.
"""

from __future__ import annotations

import math
import secrets
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from logging import WARNING
from typing import Any, Self

import torch
from torch import Tensor

from ..errors import ProtocolError, log
from ..feedback import Feedback
from ..wire.requests import TRAIN, Reply, Request, Ticket
from .usual import UsualExamples

#: Entries of a tensor that are handled at a time.
SLICE = 2**16
#: What is asked of all clients of a round begins with this; see `Memories.open`.
UNADDRESSED = Request(TRAIN, bytes(16), 0, (0, 0), 0, 0, 1.0, math.inf)
#: A sum of memories is reset if its weights are this many times more unequal than the
#: clients' numbers of examples.
_MOST_UNEQUAL = 4.0


def keep(part: Tensor) -> None:
    """Default for ``give_back``: frees nothing."""
    del part


def new_fid() -> bytes:
    """Give a new training its id, 128 random bits."""
    return secrets.token_bytes(16)


@dataclass
class AppliedTurn:
    """The server's notes on one client: O(1), whatever the model.

    Attributes
    ----------
    applied : int
        Id of the client's last applied turn in this epoch; 0 for none.
    num_examples : float
        Weight of the client's memory in the sum.
    round : int
        Round in which the turn was applied.
    """

    applied: int = 0
    num_examples: float = 0.0
    round: int = 0


@dataclass(frozen=True)
class Staged:
    """A turn that is applied if the round succeeds."""

    client: str
    turn: int
    weight: float


@dataclass
class Memories:
    """State of all memories of one training, in mode ``sum``.

    Attributes
    ----------
    feedback : Feedback
        The feedback around the clients' compressors.
    fid : bytes
        Id of the training.
    epoch : int
        Random id; a new one resets all memories.
    start : int
        First part of all tickets; grows with each start of the server.
    clients : dict
        The last applied turn of each client, by client key.
    total : dict
        Sum of all memories in weighted units, float64; only for feedbacks with a share.
    num_resets : int
        How often all memories were reset.
    examples : UsualExamples
        Usual numbers of examples of the clients, for their weights in the sum.
    weighted : bool
        Whether errors that clients keep are multiplied by their numbers of examples, as
        in trainings that began with a release before 0.6.
    divisor : float
        Weight by which the sum of this round's updates is divided.
    staged : list of Staged
        Turns of this round.
    """

    feedback: Feedback
    fid: bytes = field(default_factory=new_fid)
    epoch: int = field(default_factory=lambda: secrets.randbits(64))
    start: int = field(default_factory=lambda: time.time_ns())
    clients: dict[str, AppliedTurn] = field(default_factory=dict)
    total: dict[str, Tensor] = field(default_factory=dict)
    num_resets: int = 0
    examples: UsualExamples = field(default_factory=UsualExamples)
    weighted: bool = False
    divisor: float = 0.0
    staged: list[Staged] = field(default_factory=list)
    _seq: int = 0
    _open: dict[str, Ticket] = field(default_factory=dict)
    _arrived: dict[str, Tensor] = field(default_factory=dict)
    _give_back: Callable[[Tensor], None] = keep
    _reset: bool = False

    def plain(self) -> dict[str, Any]:
        """Give the state that must survive a restart; tickets need not."""
        return {
            "fid": self.fid.hex(),
            "epoch": self.epoch,
            "start": self.start,
            "members": {
                c: [m.applied, m.num_examples, m.round] for c, m in self.clients.items()
            },
            "total": self.total,
            "num_resets": self.num_resets,
            "examples": self.examples.plain(),
            "weighted": self.weighted,
        }

    @classmethod
    def resumed(cls, feedback: Feedback, plain: Mapping[str, Any], **more: Any) -> Self:
        """Continue from what `plain` gave; all tickets are newer than before."""
        return cls(
            feedback,
            bytes.fromhex(plain["fid"]),
            plain["epoch"],
            max(plain["start"] + 1, time.time_ns()),
            {c: AppliedTurn(*fields) for c, fields in plain["members"].items()},
            plain["total"],
            plain["num_resets"],
            UsualExamples.resumed(plain.get("examples")),
            plain.get("weighted", True),
            **more,
        )

    def weight(self, client: str, *, singly: bool) -> float:
        """Give the weight of a client's next update; 0 for its number of examples.

        An error that its client keeps counts by the examples of the round in which it
        is sent, so that the server weighs such updates; a strategy that looks at single
        replies does so itself. In a sum of memories a client keeps the weight of its
        first turn. In trainings that are `weighted` it has its usual one, and keeps it
        where the strategy weighs replies.
        """
        if not (self.feedback.has_share or self.weighted):
            return 1.0
        member = self.clients.get(client)
        keeps = singly or self.feedback.has_share
        if keeps and member is not None and member.applied and member.num_examples:
            return member.num_examples
        return 1.0 if singly else self.examples.of(client)

    def open(self, client: str, asked: Request = UNADDRESSED) -> Request:
        """Address a request to a client, for its next turn, and close its older one."""
        if self._reset:  # left to do if no round has ended since
            self.reset()
        self._seq += 1
        ticket = self._open[client] = self.start, self._seq
        return replace(
            asked,
            fid=self.fid,
            epoch=self.epoch,
            ticket=ticket,
            applied=self.clients.get(client, AppliedTurn()).applied,
            feedback=str(self.feedback),
        )

    def claim(self, client: str, reply: Reply) -> None:
        """Accept the reply to a client's open request, once, and close the request.

        Raises
        ------
        ProtocolError
            If the reply is late, repeated or of another training or epoch, or was made
            with another memory than the server knows.
        """
        if self._open.get(client) != reply.ticket:
            msg = f"it is late or repeated: request {reply.ticket} is not open"
            raise ProtocolError(msg)
        if (reply.fid, reply.epoch) != (self.fid, self.epoch):
            msg = "it belongs to another run, or to the state before a reset"
            raise ProtocolError(msg)
        del self._open[client]
        applied = self.clients.get(client, AppliedTurn()).applied
        if self.feedback.has_share and reply.base != applied:
            self._other_memory(client, reply.base, applied)

    def _other_memory(self, client: str, base: int, applied: int) -> None:
        """Refuse a turn that was made with another memory than the one in the sum."""
        del client
        if base == 0:
            self._reset = True
            msg = (
                "its error-feedback state is lost, so the state of all clients is "
                'reset in the next round; memory="per-node" would reset only this '
                "client"
            )
            raise ProtocolError(msg)
        msg = f"its state ends with update {base:x}, but the server applied {applied:x}"
        raise ProtocolError(msg)

    def stage(
        self,
        staged: list[Staged],
        arrived: dict[str, Tensor],
        give_back: Callable[[Tensor], None] = keep,
        *,
        weight: float = 0.0,
    ) -> None:
        """Note the turns of this round, and the float64 sum of their updates.

        ``weight`` is what the updates count for in the sum. ``give_back`` frees parts
        of the sum while estimates are made, unless the sum is to be committed.
        """
        self.divisor, self.staged = weight, staged
        self._arrived |= arrived  # beside what was summed as it came, if anything was
        self._give_back = keep if self.feedback.has_share else give_back

    def estimate(self, name: str) -> Iterator[Tensor]:
        """Yield the mean update of one tensor, in units of what was summed, once.

        It comes flat, in slices of `SLICE` entries, since models are large. Parts of
        the sum that need not be committed are freed on the way.
        """
        if not self.feedback.has_share:
            for part in torch.split(self._arrived.pop(name).reshape(-1), SLICE):
                yield part / self.divisor
                self._give_back(part)
            return
        weights = {c: m.num_examples for c, m in self.clients.items() if m.applied}
        weights |= {s.client: s.weight for s in self.staged}
        members = sum(weights.values())
        arrived = {name: self._arrived[name]}
        for old, new in slices(self._total_of(name), arrived):
            yield self.feedback.estimate(old, new, self.divisor, members)[name]

    def _total_of(self, name: str) -> dict[str, Tensor]:
        return {name: self.total[name]} if name in self.total else {}

    def commit(self, round_: int) -> None:
        """Apply the staged turns."""
        self.apply(self.staged, round_)
        self._end_round()

    def apply(self, turns: Iterable[Staged], round_: int) -> None:
        """Apply turns, while other requests stay open."""
        if self.feedback.has_memory:
            for turn in turns:
                self.clients[turn.client] = AppliedTurn(turn.turn, turn.weight, round_)
        if self.feedback.has_share:
            self._add_shares()

    def _add_shares(self) -> None:
        """Add to the sum what clients have added to their memories."""
        for name, share in self.feedback.share(self._arrived).items():
            known = self.total.get(name)
            self.total[name] = share if known is None else known.add_(share)

    def learn(self, examples: Mapping[str, float]) -> None:
        """Learn how many examples the clients of a committed round had.

        The sum of memories is reset if its weights no longer fit the clients' data.
        """
        self.examples.learn(examples)
        ratios = [
            self.examples.of(client) / member.num_examples
            for client, member in self.clients.items()
            if member.applied and self.examples.of(client)
        ]
        if ratios and max(ratios) > _MOST_UNEQUAL * min(ratios):
            text = (
                "%s: the clients' numbers of examples have changed, so the "
                "error-feedback state of all clients is reset"
            )
            log(WARNING, text, "Compressed")
            self.reset()

    def roll_back(self) -> None:
        """Apply none of the staged turns; the clients will take them back."""
        self._end_round()

    def _end_round(self) -> None:
        self.staged = []
        self._arrived = {}
        self._give_back = keep
        self._open.clear()
        if self._reset:
            self.reset()

    def evict(self, clients: Iterable[str]) -> None:
        """Take clients' memories out of the sum, between rounds.

        The server does not know one client's part of the sum, so all memories are
        reset.
        """
        known = [c for c in clients if self.clients.pop(c, None) is not None]
        if known and self.feedback.has_share:
            self.reset()
        elif self.feedback.has_memory:
            # Told of a turn that is not theirs, these clients begin anew. Told of none,
            # a client whose only turn was applied would take it for lost, and send it
            # again.
            self.clients |= {c: AppliedTurn(secrets.randbits(64) or 1) for c in known}

    def silent_since(self, round_: int) -> list[str]:
        """Name the clients whose last applied turn is older than a round."""
        return [c for c, m in self.clients.items() if m.round < round_]

    def reset(self) -> None:
        """Reset all memories: a new epoch."""
        self.epoch = secrets.randbits(64)
        self.clients.clear()
        self.total = {}
        self.num_resets += 1
        self._reset = False


def slices(
    first: Mapping[str, Tensor], second: Mapping[str, Tensor]
) -> Iterator[tuple[dict[str, Tensor], dict[str, Tensor]]]:
    """Cut tensors of one size into slices, in pairs; ``first`` may hold none."""
    a, b = ({k: v.reshape(-1) for k, v in t.items()} for t in (first, second))
    for begin in range(0, max(v.numel() for v in b.values()), SLICE):
        end = begin + SLICE
        yield (
            {k: v[begin:end] for k, v in a.items()},
            {k: v[begin:end] for k, v in b.items()},
        )
