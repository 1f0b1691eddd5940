"""Fault injection for `LoopbackGrid`: scripted, or drawn from a seed.

A policy decides which fault a node suffers in an exchange (`Faults.at`), and in which
order messages arrive (`Faults.shuffle`). An exchange is one non-empty
``send_and_receive``, counted from 1. A node is identified by its index, which is its
partition ID.
"""

import random
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Literal

from .records import Direction

type Copies = tuple[int, ...]
"""The delay, in exchanges, of each copy of a message that arrives."""

type Crash = Literal["before_save", "after_reply"]

LOST: Copies = ()
DELIVERED: Copies = (0,)
DUPLICATED: Copies = (0, 0)


def late(num_exchanges: int) -> Copies:
    """Return one copy that is delayed by ``num_exchanges`` exchanges."""
    return (num_exchanges,)


@dataclass(frozen=True)
class Fault:
    """The faults of one request, of the client that handles it, and of its reply.

    Parameters
    ----------
    request, reply
        The delay of each copy that arrives, in exchanges. ``(0, 2)`` means one copy on
        time and a duplicate two exchanges late; ``()`` means that the message is lost.
    crash
        ``"before_save"``: the client is killed after its work. Neither reply nor
        state survives, and Flower sends no error reply.
        ``"after_reply"``: the reply is sent, but the state is not saved (Flower sends
        the reply before it saves the Context).
    lose_memory
        Whether the client finds ``Context.state`` empty.
    offline
        Whether the node is unreachable in this exchange, although it is still listed.
    damage_request, damage_reply
        Whether one byte in the message's arrays is corrupted. Flower's own strategies
        do not detect that.
    """

    request: Copies = DELIVERED
    reply: Copies = DELIVERED
    crash: Crash | None = None
    lose_memory: bool = False
    offline: bool = False
    damage_request: bool = False
    damage_reply: bool = False

    def __post_init__(self) -> None:
        for name, copies in (("request", self.request), ("reply", self.reply)):
            if any(delay < 0 for delay in copies):
                raise ValueError(
                    f"Fault.{name}: expected delays of 0 or more exchanges, "
                    f"found {copies}; an empty tuple means that it is lost"
                )


class Faults:
    """The policy without faults, and the base class of all fault policies."""

    def at(self, exchange: int, node: int, attempt: int) -> Fault:
        """Return the fault of a node in an exchange.

        The grid calls this method when it sends a request (to read ``request``,
        ``damage_request`` and ``offline``) and when one arrives (to read the rest).
        ``attempt`` is the number of earlier requests that were sent to this node, or
        have arrived there, in this exchange. The result must depend only on the
        arguments.
        """
        return Fault()

    def shuffle(self, exchange: int, direction: Direction, arrivals: list[Any]) -> None:
        """Reorder the messages that arrive in an exchange, in place."""


@dataclass(frozen=True)
class ScriptedFaults(Faults):
    """Faults from a script, keyed by exchange number (from 1) and node index."""

    script: Mapping[tuple[int, int], Fault] = field(default_factory=dict)

    def at(self, exchange: int, node: int, attempt: int) -> Fault:
        """Look up the fault, which applies to every attempt in that exchange."""
        return self.script.get((exchange, node), Fault())


@dataclass(frozen=True)
class RandomFaults(Faults):
    """Independent random faults, determined by the seed, the exchange and the node.

    The faults depend neither on the order of messages nor on which nodes are sampled,
    so two runs with different strategies see the same faults. Apart from ``seed`` and
    ``max_delay``, the fields that are not listed below are probabilities.

    Parameters
    ----------
    delay
        Probability that a copy of a request or reply is late, by 1 to ``max_delay``
        exchanges.
    shuffle_order
        Whether requests and replies arrive in random order.
    begin
        The first exchange with faults. With `Compressed`, clients register in exchange
        1, and a failed registration is repeated only after 30 s, which is slow for a
        test.
    """

    seed: int
    lose_request: float = 0.0
    lose_reply: float = 0.0
    duplicate_request: float = 0.0
    duplicate_reply: float = 0.0
    delay: float = 0.0
    max_delay: int = 3
    crash_before_save: float = 0.0
    crash_after_reply: float = 0.0
    lose_memory: float = 0.0
    offline: float = 0.0
    shuffle_order: bool = True
    damage_request: float = 0.0
    damage_reply: float = 0.0
    begin: int = 0

    def __post_init__(self) -> None:
        for name, value in vars(self).items():
            if name in ("seed", "max_delay", "shuffle_order", "begin"):
                continue
            if not 0.0 <= value <= 1.0:
                raise ValueError(
                    f"RandomFaults.{name}: expected a probability in [0, 1], "
                    f"found {value}"
                )
        if self.crash_before_save + self.crash_after_reply > 1.0:
            raise ValueError(
                "RandomFaults: crash_before_save and crash_after_reply exclude each "
                "other; expected a sum of at most 1, found "
                f"{self.crash_before_save + self.crash_after_reply}"
            )
        if self.max_delay < 1:
            raise ValueError(
                "RandomFaults.max_delay: expected at least 1 exchange, "
                f"found {self.max_delay}; use delay=0.0 for no delays"
            )

    def at(self, exchange: int, node: int, attempt: int) -> Fault:
        """Draw the fault of this node, exchange and attempt."""
        if exchange < self.begin:
            return Fault()
        rng = random.Random(f"{self.seed}/{exchange}/{node}/{attempt}")
        request = self._copies(rng, self.lose_request, self.duplicate_request)
        reply = self._copies(rng, self.lose_reply, self.duplicate_reply)
        crash: Crash | None = None
        at_crash = rng.random()
        if at_crash < self.crash_before_save:
            crash = "before_save"
        elif at_crash < self.crash_before_save + self.crash_after_reply:
            crash = "after_reply"
        lose_memory = rng.random() < self.lose_memory
        damage_request = rng.random() < self.damage_request
        damage_reply = rng.random() < self.damage_reply
        # A node is offline for a whole exchange, so all attempts must agree.
        weather = random.Random(f"{self.seed}/{exchange}/{node}")
        offline = weather.random() < self.offline
        return Fault(
            *(request, reply, crash, lose_memory, offline),
            damage_request=damage_request,
            damage_reply=damage_reply,
        )

    def shuffle(self, exchange: int, direction: Direction, arrivals: list[Any]) -> None:
        """Shuffle the arrivals."""
        if self.shuffle_order:
            random.Random(f"{self.seed}/{exchange}/{direction}").shuffle(arrivals)

    def _copies(self, rng: random.Random, lose: float, duplicate: float) -> Copies:
        """Draw whether a message is lost or duplicated, and the delay of each copy."""
        if rng.random() < lose:
            return LOST
        num_copies = 2 if rng.random() < duplicate else 1
        return tuple(
            rng.randint(1, self.max_delay) if rng.random() < self.delay else 0
            for _ in range(num_copies)
        )
