"""Keys of the connected clients that last.

Flower's node ids are new in each simulated run, and after a restart without
authentication. So memories, sampling and random numbers depend on a client key instead.
The client's mod tells it when asked: its ``partition-id``, or its node id if it has
none. In a deployment the question takes ten seconds, which a user may forgo: every
client then has the key of its node id.
"""

from __future__ import annotations

import json
import math
import re
import time
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence, Set
from contextlib import suppress
from dataclasses import replace
from functools import lru_cache
from logging import INFO, WARNING
from typing import TypeAlias

import numpy as np
from flwr.app import ConfigRecord, Message, MessageType, RecordDict
from flwr.serverapp import Grid

import fl_lowrank
from fl_lowrank.errors import ProtocolError
from fl_lowrank.flower.internals import activation_times, log
from fl_lowrank.memory.server import UNADDRESSED
from fl_lowrank.older.clients import release_of
from fl_lowrank.parsing.names import shown
from fl_lowrank.wire import levels
from fl_lowrank.wire.requests import HELLO, INITIAL_KEY, REQUEST_KEY

from ..matching import is_unanswered, matched
from .reads import Reads
from .waiting import send_and_receive, tells_of_nobody

#: Seconds after which a node that did not register is asked again; the wait doubles
#: each time.
RETRY_SECONDS = 30.0
_RETRY_TIMEOUT = 30.0  # for such a question, while known nodes wait
_MEETING_SECONDS = 5.0  # for idle nodes to answer, where nobody waits for busy ones
_LOOK_SECONDS = 0.5  # between two looks for the first answers
#: A killed SuperNode counts as connected for a minute, while it may already be back
#: under a new id. Who has waited this long for its key has a living rival.
_RIVAL_SECONDS = 90.0
_MAX_KEY = 128
_MAX_ARRAYS = 1 << 16  # of a model
_MAX_CLIENTS = 1 << 16  # whose sort keys are cached

#: Seconds in which an answer is still valid. Flower logs errors of later ones, as those
#: of clients that start so slowly that nobody waits any more.
_LATE_SECONDS = 3600.0

#: Client key, version of fl-lowrank, and what the client reads.
Registration: TypeAlias = tuple[str, str, Reads]


class ClientRegistry:
    """The client keys of connected nodes, and the messages that they read.

    Parameters
    ----------
    who, mod : str
        Names of the strategy and of the mod that it needs, for messages to the user.
    key : str
        Key of the mod's requests in a message's config.
    asks : bool
        Whether deployed nodes are asked. If not, all count as clients of this release
        whose first mod is ours. Simulated ones answer at once, and are always asked.

    Attributes
    ----------
    asks_initial : bool
        Whether clients are to tell which initial arrays they have by themselves.
    """

    def __init__(
        self,
        who: str = "Compressed",
        mod: str = "CompressionMod",
        key: str = REQUEST_KEY,
        *,
        asks: bool = True,
    ) -> None:
        self._who = who
        self._mod = mod
        self._key = key
        self._asks = asks
        self.asks_initial = False
        self._message_type = MessageType.TRAIN
        self._keys: dict[int, str] = {}
        self._reads: dict[int, Reads] = {}
        self._asked: dict[int, float] = {}  # when the last asking ended
        self._tries: Counter[int] = Counter()
        self._under_way: dict[str, int] = {}  # nodes, by messages without an answer
        self._claims: dict[int, tuple[Registration, float]] = {}  # keys still held
        self._without: dict[int, str] = {}  # what nodes without the mod answer
        self._has_warned = False
        self._started: dict[int, str] = {}  # when deployed nodes were
        self._before: dict[int, tuple[str, str, Reads]] = {}  # from a checkpoint

    def plain(self) -> str:
        """Tell who deployed nodes are, so that a training that goes on need not ask.

        Those with initial arrays of their own are asked again: they have much to tell.
        """
        nodes = [
            n for n in self._started if self.knows(n) and not self.reads(n).initial
        ]
        about = ((n, self._started[n], self._keys[n], self.reads(n)) for n in nodes)
        return json.dumps([[*who, r.level, r.coalesced] for *who, r in about])

    def resume(self, plain: str) -> None:
        """Know the nodes that `plain` told, unless they have been started anew."""
        for node, started, key, level, coalesced in json.loads(plain):
            self._before[node] = started, key, Reads(level, coalesced)

    def key(self, node_id: int) -> str:
        """Give the client key of a node; made of its id if it has not registered."""
        return self._keys.get(node_id, f"node-{node_id}")

    def knows(self, node_id: int) -> bool:
        """Whether a node has registered."""
        return node_id in self._keys

    def silent(self) -> set[int]:
        """Give the nodes of which it is not known yet who they are."""
        return {*self._under_way.values(), *self._claims} - self._keys.keys()

    def reads(self, node_id: int) -> Reads:
        """Say what a client reads; those of earlier releases do not read all."""
        return self._reads.get(node_id, Reads())

    @staticmethod
    @lru_cache(maxsize=_MAX_CLIENTS)  # each is asked for several times in a round
    def order(key: str) -> tuple[tuple[int, str], ...]:
        """Give the sort key of a client key: partition-2 comes before partition-10."""
        parts = re.findall(r"\d+|\D+", key)
        return tuple((int(p), "") if p.isdecimal() else (-1, p) for p in parts)

    def refresh(
        self, grid: Grid, fid: bytes, timeout: float, message_type: str | None = None
    ) -> list[int]:
        """Ask new nodes for their keys; give all known nodes, ordered by client key.

        In a deployment an answer takes a client ten seconds and more. Known clients do
        not wait for it: the new one is among them once it has answered.

        Parameters
        ----------
        grid : Grid
            Connection to the nodes.
        fid : bytes
            Id of the training.
        timeout : float
            Seconds to wait for the answers.
        message_type : str, optional
            Type of the messages that will be sent. An app may have functions for no
            other type, and Flower calls its mods only for these. Once a node has
            answered, all nodes are asked by this type, since they run the same app.

        Raises
        ------
        ProtocolError
            If nodes are connected but none has ever registered, and some answer with
            something else. Silent nodes may be dead, or still starting.
        """
        connected = list(grid.get_node_ids())
        if message_type and message_type != self._message_type and not self._keys:
            self._message_type = message_type
            self._asked.clear()
            self._tries.clear()
            self._without.clear()
        if tells_of_nobody(grid):
            return self._meet(grid, fid, timeout)
        self._take_late(grid, connected)
        new = self._due(connected)
        errors: list[str] = []
        if new:
            if self._keys and all(self._tries[node] for node in new):
                timeout = min(timeout, _RETRY_TIMEOUT)
            registered, errors = self._ask(grid, new, fid, timeout)
            self._asked |= dict.fromkeys(new, time.monotonic())
            self._tries.update(new)
            claimed = {key for key, *_ in registered.values()}
            rivals = [n for n in connected if self._keys.get(n) in claimed]
            if rivals:
                self._keep_living(grid, rivals, fid, timeout)
            self._learn(registered, set(connected))
        if new and not self._keys:  # keys of nodes that are away count too
            if errors:
                raise self._refusal(len(connected), errors[0])
            self._tell_silence(connected, timeout)
        return self._known(connected)

    def _known(self, connected: Sequence[int]) -> list[int]:
        known = [n for n in connected if n in self._keys]
        return sorted(known, key=lambda n: self.order(self._keys[n]))

    def _tell_silence(self, connected: Sequence[int], seconds: float) -> None:
        """Warn once that nobody has registered, though clients had time to start."""
        if self._has_warned or seconds <= _MEETING_SECONDS:
            return
        self._has_warned = True
        text = (
            "%s: none of %s nodes registered (no answer within %.0f s); they may "
            "do so once they have started. %s"
        )
        advice = self.advice_on_silence(connected)
        log(WARNING, text, self._who, len(connected), seconds, advice)

    def advice_on_silence(self, connected: Iterable[int]) -> str:
        """Name nodes that are connected and do not answer; empty if there are none."""
        silent = self.silent()
        nodes = [node for node in connected if node in silent]
        if not nodes:
            return ""
        return (
            f"Connected, but without an answer: {shown(nodes)}. The logs of these "
            "SuperNodes say why their ClientApps do not start"
        )

    def _meet(self, grid: Grid, fid: bytes, timeout: float) -> list[int]:
        """Ask new nodes of a deployment; wait for answers if no client is known yet.

        All that are there when a training begins start their apps at once. So after the
        first answer the others have as long again; who needs more joins later.
        """
        begin, waits = time.monotonic(), not self._keys
        deadline = begin + timeout
        while True:
            connected = self._look(grid, fid, timeout, again=True)
            now = time.monotonic()
            if self._keys:
                deadline = min(deadline, now + (now - begin))
            if not waits or now >= deadline or self.silent().isdisjoint(connected):
                break
            time.sleep(_LOOK_SECONDS)
        if not self._keys and connected:
            if self._without:
                node, reason = min(self._without.items())
                raise self._refusal(len(connected), f"node {node}: {reason}")
            if waits and now >= deadline:
                self._tell_silence(connected, timeout)
        return self._known(connected)

    def _refusal(self, num_connected: int, reason: str) -> ProtocolError:
        return ProtocolError(
            f"{self._who}: none of {num_connected} nodes registered ({reason}); is "
            f"{self._mod}() the first of the ClientApp's mods?"
        )

    def greet(self, grid: Grid, fid: bytes, timeout: float) -> None:
        """Let the nodes register that are idle, before a loop that waits for nobody.

        `listed` meets the others, and those whose app has functions for other types.
        """
        with suppress(ProtocolError):
            self.refresh(grid, fid, min(timeout, _MEETING_SECONDS))

    def meet_first(
        self, grid: Grid, fid: bytes, timeout: float, message_type: str
    ) -> None:
        """Wait until a node has registered, which tells that clients have the mod.

        Those that are idle may do so at the same time; nobody waits for the others.

        Raises
        ------
        ProtocolError
            If none has, and some answer with something else; see `refresh`.
        """
        deadline = time.monotonic() + timeout
        while not self._keys:
            with suppress(ProtocolError):  # others may still be starting
                wait = min(timeout, _MEETING_SECONDS)
                self.refresh(grid, fid, wait, message_type)
            connected = list(grid.get_node_ids())
            if self._keys or self.silent().isdisjoint(connected):
                break
            if time.monotonic() > deadline:
                break
            time.sleep(_LOOK_SECONDS)
        if self._without and not self._keys:
            node, reason = min(self._without.items())
            raise self._refusal(len(connected), f"node {node}: {reason}")

    def listed(self, grid: Grid, fid: bytes, timeout: float) -> list[int]:
        """Give the nodes that a loop can ask now, and meet others in the meantime.

        A new node may be busy, still starting, or dead, so nobody waits for its answer:
        it is listed once it has come. Nodes without the mod are listed last.
        """
        connected = self._look(grid, fid, timeout)
        if self._asked and not self._keys and not self._without:
            silence = time.monotonic() - min(self._asked.values())
            if silence > RETRY_SECONDS:
                self._tell_silence(connected, silence)
        others = [n for n in connected if n in self._without and n not in self._keys]
        return self._known(connected) + others

    def _look(
        self, grid: Grid, fid: bytes, timeout: float, *, again: bool = False
    ) -> list[int]:
        """Ask new nodes, and hear who has answered since; give the connected nodes.

        With ``again`` those are asked again that are silent for long.
        """
        if tells_of_nobody(grid):
            previous, self._started = self._started, activation_times(grid)
            # From Flower 1.43 on no error reply reports requests that were lost in a
            # restart or have expired.
            oldest = time.monotonic() - max(timeout, _LATE_SECONDS)
            self._under_way = {
                id_: node
                for id_, node in self._under_way.items()
                if self._started.get(node) == previous.get(node)
                and self._asked.get(node, math.inf) > oldest
            }
            for node, (started, key, reads) in self._before.items():
                if self._started.get(node) == started:
                    self._keys[node], self._reads[node] = key, reads
            self._before = {}
            if not self._asks:
                self._admit(self._started.keys() - self._keys.keys())
        connected = list(self._started or grid.get_node_ids())
        silent = set() if again else {*self._under_way.values()}
        if new := sorted({*self._due(connected)} - silent):
            hellos = self._hellos(new, fid, timeout)
            taken = set(grid.push_messages(hellos))
            asked = {m.metadata.message_id: m.metadata.dst_node_id for m in hellos}
            self._under_way |= {i: node for i, node in asked.items() if i in taken}
            self._asked |= dict.fromkeys(new, time.monotonic())
            self._tries.update(new)
        self._take_late(grid, connected)
        return connected

    def _admit(self, nodes: Set[int]) -> None:
        """Know nodes without asking; the log says why their apps might fail."""
        for node in nodes:
            self._keys[node] = self.key(node)
            self._reads[node] = Reads(levels.NEWEST, coalesced=True)
        if nodes:
            text = (
                "%s: %s nodes take part without registration; each needs %s() of this "
                "release as its first mod"
            )
            log(INFO, text, self._who, len(self._started), self._mod)

    def _take_late(self, grid: Grid, connected: Sequence[int]) -> None:
        """Register nodes whose answers have come when nobody was waiting for them."""
        waiting = {i: n for i, n in self._under_way.items() if n not in self._keys}
        self._under_way, now = waiting, time.monotonic()
        if waiting:
            replies = list(grid.pull_messages(list(self._under_way)))
            registered, _ = self._read(self._under_way, replies)
            for reply in replies:
                self._under_way.pop(reply.metadata.reply_to_message_id, None)
            self._claims |= {node: (about, now) for node, about in registered.items()}
        if self._claims:
            held = {self._keys[node] for node in connected if node in self._keys}
            due = {
                node: about
                for node, (about, since) in self._claims.items()
                if about[0] not in held or now - since > _RIVAL_SECONDS
            }
            for node in due:
                del self._claims[node]
            if due:
                self._learn(due, set(connected))

    def _due(self, connected: Sequence[int]) -> list[int]:
        """Give the nodes that have not registered, and may be asked again by now.

        Nodes with a makeshift key are among them once their rival for a key has gone.
        """
        held = {self._keys[n] for n in connected if n in self._keys}
        for node in connected:
            key, mark, _ = self._keys.get(node, "").rpartition(f"@{node}")
            if mark and key not in held:
                del self._keys[node], self._asked[node], self._tries[node]
        now = time.monotonic()
        return [
            node
            for node in connected
            if node not in self._keys
            and node not in self._claims
            and now - self._asked.get(node, -math.inf)
            > RETRY_SECONDS * 2.0 ** (self._tries[node] - 1)
        ]

    def _keep_living(
        self, grid: Grid, rivals: Sequence[int], fid: bytes, timeout: float
    ) -> None:
        """Forget nodes that no longer answer, if new nodes report the same keys.

        A killed SuperNode counts as connected for a minute, while it may already be
        back under a new id.
        """
        alive, _ = self._ask(grid, rivals, fid, timeout)
        self._asked |= dict.fromkeys(rivals, time.monotonic())
        for node in set(rivals) - alive.keys():
            del self._keys[node]

    def _learn(self, registered: Mapping[int, Registration], present: Set[int]) -> None:
        """Store the keys that nodes have reported."""
        holders = {key: n for n, key in self._keys.items()}
        taken = {key: n for key, n in holders.items() if n in present}
        for node, (key, version, reads) in registered.items():
            if taken.setdefault(key, node) != node:
                log(
                    WARNING,
                    "%s: two nodes report the same client key %s",
                    self._who,
                    key,
                )
                key = f"{key}@{node}"
            # The key's earlier node has gone; if it comes back, it is asked anew.
            if key in holders:
                self._keys.pop(holders[key], None)
            holders[key] = node
            if version != fl_lowrank.__version__:
                text = "%s: node %s runs fl-lowrank %s"
                log(WARNING, text, self._who, node, version)
            self._keys[node] = key
            self._reads[node] = reads
        log(INFO, "%s: %s nodes registered", self._who, len(self._keys))

    def _ask(
        self, grid: Grid, nodes: Sequence[int], fid: bytes, timeout: float
    ) -> tuple[dict[int, Registration], list[str]]:
        """Ask nodes for their keys; give registrations by node, and others' errors.

        Nodes whose app has not answered are in neither.
        """
        hellos = self._hellos(nodes, fid, timeout)
        replies = list(send_and_receive(grid, hellos, timeout=timeout))
        asked = {m.metadata.message_id: m.metadata.dst_node_id for m in hellos}
        answered = {"", *(reply.metadata.reply_to_message_id for reply in replies)}
        self._under_way |= {i: n for i, n in asked.items() if i not in answered}
        return self._read(asked, replies)

    def _hellos(
        self, nodes: Sequence[int], fid: bytes, timeout: float
    ) -> list[Message]:
        """Write the messages that ask nodes for their keys."""
        request = replace(
            UNADDRESSED,
            purpose=HELLO,
            fid=fid,
            deadline=time.time() + timeout,
            initial=self.asks_initial,
        ).pack()
        hellos = []
        for node in nodes:
            content = RecordDict({self._key: ConfigRecord({self._key: request})})
            ttl = max(timeout, _LATE_SECONDS)
            hellos.append(Message(content, node, self._message_type, ttl=ttl))
        return hellos

    def _read(
        self, asked: Mapping[str, int], replies: Iterable[Message]
    ) -> tuple[dict[int, Registration], list[str]]:
        """Read the answers to messages, whose nodes are given by id; see `_ask`."""
        valid, failures = matched(self._who, asked, replies)
        answers = {asked[request]: m for request, m in (valid | failures).items()}
        registered: dict[int, Registration] = {}
        errors, alike = [], dict[str, list[int]]()
        for node, reply in sorted(answers.items()):
            if (registration := _registration(reply)) is not None:
                registered[node] = registration
                continue
            otherwise = "its reply is not a registration"
            reason = str(reply.error.reason) if reply.has_error() else otherwise
            alike.setdefault(reason, []).append(node)
            if not is_unanswered(reply):
                errors.append(f"node {node}: {reason}")
                self._without[node] = reason
        for reason, (node, *others) in alike.items():
            more = f" and {len(others)} more" if others else ""
            log(WARNING, "%s: node %s%s: %s", self._who, node, more, reason)
        return registered, errors


def _registration(reply: Message) -> Registration | None:
    if reply.has_error():
        return None
    record = reply.content.config_records.get(REQUEST_KEY, ConfigRecord())
    key, version = record.get("client-key"), record.get("version")
    if not isinstance(key, str) or not 0 < len(key) <= _MAX_KEY:
        return None
    # Characters that cannot be printed would break lines of the log.
    text = str(version)[:_MAX_KEY]
    if not key.isprintable():
        return None
    # With mods of others before its own, a client has a lower level in "format".
    level = record.get("own-format", record.get("format"))
    level = level if type(level) is int else levels.FIRST
    reads = Reads(
        level,
        level >= levels.COALESCED and "own-format" not in record,
        _initial(record.get(INITIAL_KEY)),
    )
    return key, release_of(text if text.isprintable() else "?", reads.level), reads


def _initial(value: object) -> frozenset[int]:
    """Read the fingerprints of a client's initial arrays."""
    data = value if isinstance(value, bytes) else b""
    if len(data) > 8 * _MAX_ARRAYS:
        return frozenset()
    return _numbers_in(data)


@lru_cache(maxsize=16)  # most clients have the same arrays, which then take memory once
def _numbers_in(data: bytes) -> frozenset[int]:
    return frozenset(np.frombuffer(data, "<u8", len(data) // 8).tolist())
