"""Registration: maps Flower's node IDs to stable client keys.

Node IDs change with each simulated run, and when a SuperNode without authentication
restarts. Error-feedback state, sampling and random streams therefore use a client key.
The client's mod reports the key when it registers: its ``partition-id``, or its node ID
if it has none. In a deployment, registration takes about ten seconds. If the user turns
it off, each client's key is derived from its node ID. In a large simulation, a few
nodes register for all; see `simulated`.
"""

from __future__ import annotations

import json
import math
import re
import time
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence, Set
from contextlib import suppress
from dataclasses import replace
from functools import lru_cache
from logging import INFO, WARNING
from typing import TypeAlias

import numpy as np
from flwr.app import ConfigRecord, Message, MessageType, RecordDict
from flwr.serverapp import Grid

import fl_lowrank
from fl_lowrank import protocol_versions
from fl_lowrank.capabilities import Capabilities
from fl_lowrank.compat.clients import read_versions
from fl_lowrank.errors import ProtocolError
from fl_lowrank.feedback_state.server import REQUEST_TEMPLATE
from fl_lowrank.flower.internals import activation_times, log
from fl_lowrank.parsing.names import format_names
from fl_lowrank.wire.requests import CONTENTS_KEY, HELLO, INITIAL_KEY, REQUEST_KEY

from ..matching import is_unanswered, match_by_request_id
from .simulated import nodes_by_partition, select_representatives
from .waiting import can_poll, needs_liveness_polling, send_and_receive

#: Seconds before an unanswered registration request is repeated; doubles each time.
RETRY_SECONDS = 30.0
_RETRY_TIMEOUT = 30.0  # timeout of a repeated request, while registered nodes wait
_IDLE_WAIT_SECONDS = 5.0  # wait for idle nodes before an asynchronous loop
#: Minimum wait for the other nodes after the first has registered. Even identical nodes
#: reply several seconds apart, because each polls for messages at its own times.
_MIN_GRACE_SECONDS = 20.0
_POLL_SECONDS = 0.5  # between two polls for the first replies
#: A killed SuperNode counts as connected for up to a minute, and may already be back
#: under a new ID. If a key is still held after this time, two live nodes report it.
_DUPLICATE_SECONDS = 90.0
_MAX_KEY = 128  # characters
_MAX_ARRAYS = 1 << 16  # in a model
_MAX_CLIENTS = 1 << 16  # size of the cache of sort keys

#: Minimum time-to-live of a registration request. It is long because Flower logs an
#: error for each expired reply, and clients may start slowly.
_MIN_TTL_SECONDS = 3600.0

#: Client key, version of fl-lowrank, and capabilities.
Registration: TypeAlias = tuple[str, str, Capabilities]


class ClientRegistry:
    """The client keys and capabilities of the connected nodes.

    Parameters
    ----------
    who, mod : str
        Names of the strategy and of the mod that it requires, for logs and errors.
    key : str
        Key of the mod's requests in a message's config.
    asks : bool
        Whether deployed nodes must register. If False, all are assumed to run this
        release, with its mod first. Simulated nodes reply immediately, and always
        register.

    Attributes
    ----------
    asks_initial : bool
        Whether clients should report which initial arrays they have locally.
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
        self._num_logged = 0
        self._message_type = MessageType.TRAIN
        self._keys: dict[int, str] = {}
        self._capabilities: dict[int, Capabilities] = {}
        self._asked_at: dict[int, float] = {}  # time of the last request
        self._tries: Counter[int] = Counter()
        self._pending: dict[str, int] = {}  # node of each pending request
        self._claims: dict[int, tuple[Registration, float]] = {}  # of keys in use
        self._without_mod: dict[int, str] = {}  # error of each node without the mod
        self._has_warned = False
        self._started_at: dict[int, str] = {}  # start time of each deployed node
        self._checkpointed: dict[int, tuple[str, str, Capabilities]] = {}

    def state_json(self) -> str:
        """Return the deployed nodes' registrations as JSON, for a checkpoint.

        A resumed run then skips their registration. Nodes with local initial arrays are
        omitted and register again, because their fingerprints would take much space.
        """
        rows = []
        for node, started in self._started_at.items():
            capabilities = self.capabilities(node)
            if self.is_registered(node) and not capabilities.initial:
                key = self._keys[node]
                version = capabilities.protocol_version
                rows.append([node, started, key, version, capabilities.coalesced])
        return json.dumps(rows)

    def load_state_json(self, plain: str) -> None:
        """Restore the output of `state_json`; restarted nodes register again."""
        for node, started, key, version, coalesced in json.loads(plain):
            self._checkpointed[node] = started, key, Capabilities(version, coalesced)

    def client_key(self, node_id: int) -> str:
        """Return a node's client key, derived from its ID if it has not registered."""
        return self._keys.get(node_id, f"node-{node_id}")

    def is_registered(self, node_id: int) -> bool:
        """Return whether a node has registered."""
        return node_id in self._keys

    def pending_nodes(self) -> set[int]:
        """Return the nodes whose registration is still pending."""
        return {*self._pending.values(), *self._claims} - self._keys.keys()

    def capabilities(self, node_id: int) -> Capabilities:
        """Return a client's capabilities, which depend on its release."""
        return self._capabilities.get(node_id, Capabilities())

    @staticmethod
    @lru_cache(maxsize=_MAX_CLIENTS)  # called several times per client and round
    def sort_key(key: str) -> tuple[tuple[int, str], ...]:
        """Return a natural sort key, so that partition-2 precedes partition-10."""
        parts = re.findall(r"\d+|\D+", key)
        return tuple((int(p), "") if p.isdecimal() else (-1, p) for p in parts)

    def pack_request(self, run_id: bytes, timeout: float) -> bytes:
        """Return the request that a client answers with its registration."""
        return replace(
            REQUEST_TEMPLATE,
            purpose=HELLO,
            run_id=run_id,
            deadline=time.time() + timeout,
            asks_initial_arrays=self.asks_initial,
        ).pack()

    def assume_registered(self, node: int) -> None:
        """Accept a node as a client of this release, without asking it."""
        self._keys[node] = self.client_key(node)
        self._capabilities[node] = Capabilities(
            protocol_versions.NEWEST, coalesced=True
        )

    # The legacy API has no Grid, so it asks each node itself, with these three methods.

    def mark_asked(self, node: int, connected: Set[int]) -> bool:
        """Return whether a node is due for a request, and if so note it as asked."""

        def is_held(key: str) -> bool:
            return any(k == key and n in connected for n, k in self._keys.items())

        if not self._is_due(node, is_held):
            return False
        self._asked_at[node] = time.monotonic()
        self._tries[node] += 1
        return True

    def record_answer(
        self, node: int, answer: Mapping[str, object], connected: Set[int]
    ) -> bool:
        """Register a node; return False if its answer is not a registration."""
        registration = _parse_answer(answer)
        if registration is None:
            return False
        self._store_registrations({node: registration}, connected)
        return True

    def exclude(self, node: int, reason: str, *, permanently: bool = False) -> None:
        """Leave a node unregistered until it is asked again; log each reason once."""
        if reason not in self._without_mod.values():
            log(WARNING, "%s: node %s: %.1000s", self._who, node, reason)
        self._keys.pop(node, None)
        self._without_mod[node] = reason
        if permanently:
            self._asked_at[node] = math.inf  # never due again

    def refresh(
        self,
        grid: Grid,
        run_id: bytes,
        timeout: float,
        message_type: str | None = None,
        *,
        round_timeout: float | None = None,
    ) -> list[int]:
        """Register new nodes; return all registered nodes, ordered by client key.

        In a deployment, registration takes ten seconds or more. A node that takes much
        longer is listed by a later call.

        Parameters
        ----------
        grid : Grid
            Connection to the nodes.
        run_id : bytes
            ID of the run.
        timeout : float
            Seconds to wait for the replies.
        message_type : str, optional
            Type of the messages that will be sent. Flower calls an app's mods only for
            the types that the app handles. Once a node has registered, its type is used
            for all nodes, because they run the same app.
        round_timeout : float, optional
            The app's own timeout. It limits the wait where one silent node would use it
            up, which is not so in a deployment.

        Raises
        ------
        ProtocolError
            If no node has ever registered, and some have sent another kind of reply.
            Silent nodes raise no error, because they may be dead or still starting.
        """
        connected = list(grid.get_node_ids())
        self._select_message_type(message_type)
        if needs_liveness_polling(grid):
            return self._refresh_by_polling(grid, run_id, timeout, _MIN_GRACE_SECONDS)
        if round_timeout:
            timeout = min(timeout, round_timeout)
        self._collect_late_replies(grid, connected)
        new = self._nodes_to_ask(grid, connected)
        errors = self._register(grid, new, connected, run_id, timeout)
        if new and self._keys and nodes_by_partition(grid):
            # The representatives have replied, so Flower has created all nodes.
            connected = list(grid.get_node_ids())
            others = [
                n for n in self._nodes_to_ask(grid, connected) if not self._tries[n]
            ]
            self._register(grid, others, connected, run_id, timeout)
        if new and not self._keys:  # disconnected nodes' keys count too
            if errors:
                raise self._missing_mod_error(len(connected), errors[0])
            self._warn_no_registration(connected, timeout)
        return self.sort_registered(connected)

    def _select_message_type(self, message_type: str | None) -> None:
        """Ask all nodes again with another type, unless one has registered."""
        if message_type and message_type != self._message_type and not self._keys:
            self._message_type = message_type
            self._asked_at.clear()
            self._tries.clear()
            self._without_mod.clear()

    def _register(
        self,
        grid: Grid,
        new: Sequence[int],
        connected: Sequence[int],
        run_id: bytes,
        timeout: float,
    ) -> list[str]:
        """Ask new nodes to register and wait for them; return the error texts."""
        if not new:
            return []
        if self._keys and all(self._tries[node] for node in new):
            # Nodes that have failed before must not delay the registered ones for long.
            timeout = min(timeout, _RETRY_TIMEOUT)
        registered, errors = self._request_and_wait(grid, new, run_id, timeout)
        self._asked_at |= dict.fromkeys(new, time.monotonic())
        self._tries.update(new)
        claimed = {key for key, *_ in registered.values()}
        old_holders = [n for n in connected if self._keys.get(n) in claimed]
        if old_holders:
            self._drop_dead_holders(grid, old_holders, run_id, timeout)
        self._store_registrations(registered, set(connected))
        self._log_count()
        return errors

    def sort_registered(self, connected: Iterable[int]) -> list[int]:
        """Return those of the nodes that are registered, ordered by client key."""
        known = [n for n in connected if n in self._keys]
        return sorted(known, key=lambda n: self.sort_key(self.client_key(n)))

    def _warn_no_registration(self, connected: Sequence[int], seconds: float) -> None:
        """Warn once that no node has registered, although clients had time to start."""
        if self._has_warned or seconds <= _IDLE_WAIT_SECONDS:
            return
        self._has_warned = True
        text = (
            "%s: none of %s nodes registered (no answer within %.0f s); their "
            "ClientApps may still be starting. %s"
        )
        advice = self.describe_silent_nodes(connected)
        log(WARNING, text, self._who, len(connected), seconds, advice)

    def describe_silent_nodes(self, connected: Iterable[int]) -> str:
        """Return a hint naming the connected but silent nodes, or an empty string."""
        silent = self.pending_nodes()
        nodes = [node for node in connected if node in silent]
        if not nodes:
            return ""
        return (
            f"Nodes that are connected but have not replied: {format_names(nodes)}. "
            "Check the "
            "logs of these SuperNodes to see why their ClientApps do not start"
        )

    def _refresh_by_polling(
        self, grid: Grid, run_id: bytes, timeout: float, grace: float
    ) -> list[int]:
        """Register new nodes, and wait a limited time for them.

        The nodes that are connected at the start of a run launch their apps at the same
        time. After the first reply, the other nodes therefore get the same time again,
        and at least ``grace`` seconds. Slower nodes join in a later round.
        """
        if self._keys:
            return self._await_newcomers(grid, run_id, timeout)
        begin = time.monotonic()
        deadline = begin + timeout
        while True:
            connected = self._poll(grid, run_id, timeout, again=True)
            now = time.monotonic()
            if self._keys:
                deadline = min(deadline, now + max(now - begin, grace))
            if now >= deadline or self.pending_nodes().isdisjoint(connected):
                break
            time.sleep(_POLL_SECONDS)
        if not self._keys and connected:
            if self._without_mod:
                node, reason = min(self._without_mod.items())
                raise self._missing_mod_error(len(connected), f"node {node}: {reason}")
            if now >= deadline:
                self._warn_no_registration(connected, timeout)
        return self.sort_registered(connected)

    def _await_newcomers(self, grid: Grid, run_id: bytes, timeout: float) -> list[int]:
        """Wait for the nodes that have just connected, which plain Flower would sample.

        A silent node delays one round only. A restarted SuperNode also waits for its
        key, until Flower notices that its old node ID is dead.
        """
        deadline = time.monotonic() + timeout
        connected = self._poll(grid, run_id, timeout, again=True)
        newcomers = {node for node in self.pending_nodes() if self._tries[node] == 1}
        while (now := time.monotonic()) < deadline:
            pending = self.pending_nodes().intersection(newcomers, connected)
            if not any(
                node in self._claims or now < self._asked_at[node] + _MIN_GRACE_SECONDS
                for node in pending
            ):
                break
            time.sleep(_POLL_SECONDS)
            connected = self._poll(grid, run_id, timeout)
        return self.sort_registered(connected)

    def _missing_mod_error(self, num_connected: int, reason: str) -> ProtocolError:
        return ProtocolError(
            f"{self._who}: none of {num_connected} nodes registered ({reason}); "
            f"check that {self._mod}() is the first of the ClientApp's mods"
        )

    def register_idle_nodes(self, grid: Grid, run_id: bytes, timeout: float) -> None:
        """Register the idle nodes before an asynchronous loop starts.

        `available_nodes` later registers busy nodes, and nodes that handle other
        message types.
        """
        with suppress(ProtocolError):
            self.refresh(grid, run_id, min(timeout, _IDLE_WAIT_SECONDS))

    def await_first_registration(
        self, grid: Grid, run_id: bytes, timeout: float, message_type: str
    ) -> None:
        """Wait until one node has registered, which shows that clients run the mod.

        Nodes that start at the same time get a grace period; busy ones are not awaited.

        Raises
        ------
        ProtocolError
            If no node registers, and some send another kind of reply; see `refresh`.
        """
        if can_poll(grid):
            self._select_message_type(message_type)
            self._refresh_by_polling(grid, run_id, timeout, _IDLE_WAIT_SECONDS)
            return
        deadline = time.monotonic() + timeout
        while not self._keys:
            with suppress(ProtocolError):  # others may still be starting
                wait = min(timeout, _IDLE_WAIT_SECONDS)
                self.refresh(grid, run_id, wait, message_type)
            connected = list(grid.get_node_ids())
            if self._keys or self.pending_nodes().isdisjoint(connected):
                break
            if time.monotonic() > deadline:
                break
            time.sleep(_POLL_SECONDS)
        if self._without_mod and not self._keys:
            node, reason = min(self._without_mod.items())
            raise self._missing_mod_error(len(connected), f"node {node}: {reason}")

    def available_nodes(self, grid: Grid, run_id: bytes, timeout: float) -> list[int]:
        """Return the nodes that are available now, and register new ones meanwhile.

        The call does not block, because a new node may be busy, starting or dead. The
        node is listed once it has replied. Nodes without the mod are listed last.
        """
        connected = self._poll(grid, run_id, timeout)
        if self._asked_at and not self._keys and not self._without_mod:
            silence = time.monotonic() - min(self._asked_at.values())
            if silence > RETRY_SECONDS:
                self._warn_no_registration(connected, silence)
        others = [
            n for n in connected if n in self._without_mod and n not in self._keys
        ]
        return self.sort_registered(connected) + others

    def _poll(
        self, grid: Grid, run_id: bytes, timeout: float, *, again: bool = False
    ) -> list[int]:
        """Send and collect registrations without blocking; return connected nodes.

        With ``again``, nodes whose request has long been pending get another one.
        """
        if needs_liveness_polling(grid):
            previous, self._started_at = self._started_at, activation_times(grid)
            # From Flower 1.43 on no error reply reports requests that were lost in a
            # restart or have expired.
            oldest = time.monotonic() - max(timeout, _MIN_TTL_SECONDS)
            self._pending = {
                id_: node
                for id_, node in self._pending.items()
                if self._started_at.get(node) == previous.get(node)
                and self._asked_at.get(node, math.inf) > oldest
            }
            for node, (started, key, capabilities) in self._checkpointed.items():
                if self._started_at.get(node) == started:
                    self._keys[node], self._capabilities[node] = key, capabilities
            self._checkpointed = {}
            if not self._asks:
                self._assume_registered(self._started_at.keys() - self._keys.keys())
        connected = list(self._started_at or grid.get_node_ids())
        due = set(self._nodes_to_ask(grid, connected))
        if not again:
            due -= set(self._pending.values())
        if due:
            new = sorted(due)
            hellos = self._make_requests(new, run_id, timeout)
            taken = set(grid.push_messages(hellos))
            sent_to = {m.metadata.message_id: m.metadata.dst_node_id for m in hellos}
            self._pending |= {i: node for i, node in sent_to.items() if i in taken}
            self._asked_at |= dict.fromkeys(new, time.monotonic())
            self._tries.update(new)
        self._collect_late_replies(grid, connected)
        return connected

    def _assume_registered(self, nodes: Set[int]) -> None:
        """Accept nodes without registration, and log what their apps require."""
        for node in nodes:
            self.assume_registered(node)
        if nodes:
            text = (
                "%s: %s nodes participate without registration; each needs %s() of "
                "this release as its first mod"
            )
            log(INFO, text, self._who, len(self._started_at), self._mod)

    def _collect_late_replies(self, grid: Grid, connected: Sequence[int]) -> None:
        """Register the nodes whose replies arrived after the wait had ended."""
        waiting = {i: n for i, n in self._pending.items() if n not in self._keys}
        self._pending = waiting
        now = time.monotonic()
        if waiting:
            replies = list(grid.pull_messages(list(self._pending)))
            registered, _ = self._parse_replies(self._pending, replies)
            for reply in replies:
                self._pending.pop(reply.metadata.reply_to_message_id, None)
            self._claims |= {
                node: (registration, now) for node, registration in registered.items()
            }
        if self._claims:
            # A node whose key is in use waits, because the holder may be its former ID.
            held = {self._keys[node] for node in connected if node in self._keys}
            due = {
                node: registration
                for node, (registration, since) in self._claims.items()
                if registration[0] not in held or now - since > _DUPLICATE_SECONDS
            }
            for node in due:
                del self._claims[node]
            if due:
                self._store_registrations(due, set(connected))
                self._log_count()

    def _log_count(self) -> None:
        """Log the number of nodes once, and again whenever it has doubled."""
        if len(self._keys) >= 2 * self._num_logged:
            self._num_logged = max(len(self._keys), 1)
            log(INFO, "%s: %s nodes registered", self._who, len(self._keys))

    def _nodes_to_ask(self, grid: Grid, connected: Sequence[int]) -> list[int]:
        """Return the unregistered nodes that are due for a registration request.

        A node that got a substitute key because of a duplicate is included once the
        holder of the original key has disconnected. Of a large simulation only the
        representatives are asked, and their replies register the other nodes.
        """
        if not self._keys.keys() >= set(connected):
            simulated = nodes_by_partition(grid)
            if simulated and self._infer_registrations(simulated):
                connected = select_representatives(simulated)
        held = {self._keys[n] for n in connected if n in self._keys}
        return [node for node in connected if self._is_due(node, held.__contains__)]

    def _is_due(self, node: int, is_held: Callable[[str], bool]) -> bool:
        """Return whether to ask a node now; drop a substitute key that has served."""
        key, mark, _ = self._keys.get(node, "").rpartition(f"@{node}")
        if mark and not is_held(key):
            del self._keys[node], self._asked_at[node], self._tries[node]
        if node in self._keys or node in self._claims:
            return False
        if node not in self._asked_at:
            return True
        backoff = RETRY_SECONDS * 2.0 ** (self._tries[node] - 1)
        return time.monotonic() - self._asked_at[node] >= backoff

    def _infer_registrations(self, simulated: Sequence[int]) -> bool:
        """Register all nodes of a simulation like those that have replied, if any.

        Return False, and register no node, if a reply contradicts the order of
        ``simulated`` or shows that the nodes differ.
        """
        keys = {node: f"partition-{i}" for i, node in enumerate(simulated)}
        capabilities = {self._capabilities[node] for node in self._keys}
        if (
            self._without_mod
            or len(capabilities) > 1
            or self._keys.items() - keys.items()
        ):
            return False
        if capabilities:
            self._keys = keys
            self._capabilities = dict.fromkeys(keys, capabilities.pop())
            text = "%s: these registrations apply to all %s simulated nodes"
            log(INFO, text, self._who, len(keys))
        return True

    def _drop_dead_holders(
        self, grid: Grid, old_holders: Sequence[int], run_id: bytes, timeout: float
    ) -> None:
        """Unregister the nodes that no longer reply and whose keys new nodes claim.

        A killed SuperNode counts as connected for up to a minute, during which it may
        already be back under a new ID.
        """
        alive, _ = self._request_and_wait(grid, old_holders, run_id, timeout)
        self._asked_at |= dict.fromkeys(old_holders, time.monotonic())
        for node in set(old_holders) - alive.keys():
            del self._keys[node]

    def _store_registrations(
        self, registered: Mapping[int, Registration], present: Set[int]
    ) -> None:
        """Store the keys and capabilities that nodes have reported."""
        holders = {key: n for n, key in self._keys.items()}
        taken = {key: n for key, n in holders.items() if n in present}
        for node, (key, version, capabilities) in registered.items():
            if taken.setdefault(key, node) != node:
                text = (
                    "%s: two nodes report the same client key %s; give each SuperNode "
                    "a different partition-id, and each CompressedClient another name="
                )
                log(WARNING, text, self._who, key)
                key = f"{key}@{node}"
            # The key's previous node has left; it registers again if it returns.
            if key in holders:
                self._keys.pop(holders[key], None)
            holders[key] = node
            if version != fl_lowrank.__version__:
                text = "%s: the server has version %s, but node %s runs fl-lowrank %s"
                log(WARNING, text, self._who, fl_lowrank.__version__, node, version)
            self._keys[node] = key
            self._capabilities[node] = capabilities

    def _request_and_wait(
        self, grid: Grid, nodes: Sequence[int], run_id: bytes, timeout: float
    ) -> tuple[dict[int, Registration], list[str]]:
        """Request registrations and wait; return them by node, and the error texts.

        Nodes whose app has not replied appear in neither result.
        """
        hellos = self._make_requests(nodes, run_id, timeout)
        replies = list(send_and_receive(grid, hellos, timeout=timeout))
        sent_to = {m.metadata.message_id: m.metadata.dst_node_id for m in hellos}
        answered = {reply.metadata.reply_to_message_id for reply in replies}
        answered.add("")  # a request that Flower has rejected has no ID
        self._pending |= {i: n for i, n in sent_to.items() if i not in answered}
        return self._parse_replies(sent_to, replies)

    def _make_requests(
        self, nodes: Sequence[int], run_id: bytes, timeout: float
    ) -> list[Message]:
        """Return a registration request for each node."""
        request = self.pack_request(run_id, timeout)
        hellos = []
        for node in nodes:
            content = RecordDict({self._key: ConfigRecord({self._key: request})})
            ttl = max(timeout, _MIN_TTL_SECONDS)
            hellos.append(Message(content, node, self._message_type, ttl=ttl))
        return hellos

    def _parse_replies(
        self, sent_to: Mapping[str, int], replies: Iterable[Message]
    ) -> tuple[dict[int, Registration], list[str]]:
        """Return registrations and errors; ``sent_to`` maps request IDs to nodes."""
        valid, failures = match_by_request_id(self._who, sent_to, replies)
        answers = {sent_to[request]: m for request, m in (valid | failures).items()}
        registered: dict[int, Registration] = {}
        errors = []
        by_reason = dict[str, list[int]]()
        for node, reply in sorted(answers.items()):
            if (registration := _parse_registration(reply)) is not None:
                registered[node] = registration
                continue
            otherwise = "its reply is not a registration"
            reason = str(reply.error.reason) if reply.has_error() else otherwise
            by_reason.setdefault(reason, []).append(node)
            if not is_unanswered(reply):
                errors.append(f"node {node}: {reason}")
                self._without_mod[node] = reason
        for reason, (node, *others) in by_reason.items():
            more = f" and {len(others)} more" if others else ""
            log(WARNING, "%s: node %s%s: %s", self._who, node, more, reason)
        return registered, errors


def _parse_registration(reply: Message) -> Registration | None:
    if reply.has_error():
        return None
    return _parse_answer(reply.content.config_records.get(REQUEST_KEY, ConfigRecord()))


def _parse_answer(record: Mapping[str, object]) -> Registration | None:
    key = record.get("client-key")
    if not isinstance(key, str) or not 0 < len(key) <= _MAX_KEY:
        return None
    # Characters that cannot be printed would break lines of the log.
    if not key.isprintable():
        return None
    release, protocol_version, coalesced = read_versions(record)
    initial = _parse_fingerprints(record.get(CONTENTS_KEY, record.get(INITIAL_KEY)))
    release = release[:_MAX_KEY] if release[:_MAX_KEY].isprintable() else "?"
    return key, release, Capabilities(protocol_version, coalesced, initial)


def _parse_fingerprints(value: object) -> frozenset[int]:
    """Parse the fingerprints of a client's initial arrays."""
    data = value if isinstance(value, bytes) else b""
    if len(data) > 8 * _MAX_ARRAYS:
        return frozenset()
    return _fingerprint_set(data)


@lru_cache(maxsize=16)  # most clients have the same arrays, and share one set
def _fingerprint_set(data: bytes) -> frozenset[int]:
    return frozenset(np.frombuffer(data, "<u8", len(data) // 8).tolist())
