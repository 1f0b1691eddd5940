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
import secrets
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence, Set
from contextlib import suppress
from dataclasses import replace
from functools import lru_cache
from logging import INFO, WARNING

from flwr.app import ConfigRecord, Message, MessageType, RecordDict
from flwr.serverapp import Grid

import fl_lowrank
from fl_lowrank import protocol_versions
from fl_lowrank.capabilities import Capabilities
from fl_lowrank.downlink.proof import Proof
from fl_lowrank.errors import ProtocolError
from fl_lowrank.feedback_state.server import REQUEST_TEMPLATE
from fl_lowrank.flower.internals import activation_times, is_deployed, log
from fl_lowrank.parsing.names import format_names
from fl_lowrank.wire.requests import HELLO, REQUEST_KEY

from ..matching import is_unanswered, match_by_request_id
from .node_record import NodeRecord, Registration, parse_registration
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
_MAX_CLIENTS = 1 << 16  # size of the cache of sort keys

#: Minimum time-to-live of a registration request. It is long because Flower logs an
#: error for each expired reply, and clients may start slowly.
_MIN_TTL_SECONDS = 3600.0

_STILL_REGISTERS = (
    "%s: registration=False applies only to a deployment. These nodes register, since "
    "simulated nodes have new IDs in every run, and are known by their partition-id"
)
_WAITS_FOR_KEY = (
    "%s: node %s reports the client key %s, which the connected node %s holds. The new "
    "node waits for up to %.0f s, since it may be the same client after a restart"
)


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
    is_resumed : bool
        Whether the run continues a checkpoint, so that any client may have trained.
    needs_proofs : callable, optional
        Returns whether clients should prove which reference they hold.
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
        self.is_resumed = False
        self.needs_proofs: Callable[[], bool] | None = None
        self._num_logged = 0
        self._message_type = MessageType.TRAIN
        self._has_warned = False
        self._nodes = defaultdict[int, NodeRecord](NodeRecord)

    def state_json(self) -> str:
        """Return the deployed nodes' registrations as JSON, for a checkpoint.

        A resumed run then skips their registration. Nodes with local initial arrays are
        omitted and register again, because their fingerprints would take much space.
        """
        rows = []
        for node, record in self._nodes.copy().items():  # a thread may be registering
            key, started = record.key, record.started_at
            capabilities = record.capabilities
            if key is not None and started is not None and not capabilities.initial:
                version = capabilities.protocol_version
                rows.append([node, started, key, version, capabilities.coalesced])
        return json.dumps(rows)

    def load_state_json(self, plain: str) -> None:
        """Restore the output of `state_json`; restarted nodes register again."""
        for node, started, key, version, coalesced in json.loads(plain):
            self._nodes[node] = NodeRecord(
                capabilities=Capabilities(version, coalesced),
                started_at=started,
                saved_key=key,
            )

    def _get_record(self, node: int) -> NodeRecord:
        """Return a node's record for reading; an unknown node is not added."""
        return self._nodes.get(node) or NodeRecord()

    def client_key(self, node_id: int) -> str:
        """Return a node's client key, derived from its ID if it has not registered."""
        return self._get_record(node_id).key or f"node-{node_id}"

    def is_registered(self, node_id: int) -> bool:
        """Return whether a node has registered."""
        return self._get_record(node_id).key is not None

    def is_pending(self, node_id: int) -> bool:
        """Return whether a node's registration has begun, but not ended."""
        return self._get_record(node_id).is_pending

    def capabilities(self, node_id: int) -> Capabilities:
        """Return a client's capabilities, which depend on its release."""
        return self._get_record(node_id).capabilities

    def get_proof(self, node_id: int) -> Proof:
        """Return a node's proof of its reference, which is empty if it gave none."""
        return self._get_record(node_id).proof

    def _has_clients(self) -> bool:
        """Return whether any node is registered, even a disconnected one."""
        return any(record.key is not None for record in self._nodes.values())

    def _list_holders(self) -> dict[str, int]:
        """Return the registered nodes by client key."""
        return {r.key: n for n, r in self._nodes.items() if r.key is not None}

    def _list_errors(self) -> dict[int, str]:
        """Return what nodes without the mod have answered."""
        return {n: r.error for n, r in self._nodes.items() if r.error is not None}

    @staticmethod
    @lru_cache(maxsize=_MAX_CLIENTS)  # called several times per client and round
    def sort_key(key: str) -> tuple[tuple[int, str], ...]:
        """Return a natural sort key, so that partition-2 precedes partition-10."""
        parts = re.findall(r"\d+|\D+", key)
        return tuple((int(p), "") if p.isdecimal() else (-1, p) for p in parts)

    def create_request(self, node: int, run_id: bytes, timeout: float) -> bytes:
        """Return the request that a node answers with its registration.

        Each node has a nonce of its own, so that no other node can reuse its proof.
        """
        record = self._nodes[node]
        if not record.proof.nonce and self.needs_proofs and self.needs_proofs():
            record.proof = record.proof._replace(nonce=secrets.token_hex(16))
        return replace(
            REQUEST_TEMPLATE,
            purpose=HELLO,
            run_id=run_id,
            deadline=time.time() + timeout,
            asks_initial_arrays=self.asks_initial,
            follows_model=self.is_resumed or record.has_model,
            nonce=record.proof.nonce,
        ).pack()

    def assume_registered(self, node: int) -> None:
        """Accept a node as a client of this release, without asking it."""
        record = self._nodes[node]
        record.key = self.client_key(node)
        record.capabilities = Capabilities(protocol_versions.NEWEST, coalesced=True)

    # The legacy API has no Grid, so it asks each node itself, with these four methods.

    def begin_registrations(
        self, nodes: Collection[int], connected: Collection[int]
    ) -> list[int]:
        """Note those of the nodes as asked that are due for a request; return them."""
        self._drop_substitute_keys(nodes, connected)
        due = [node for node in nodes if self._is_due(node)]
        self._record_asked(due)
        return due

    def record_answer(
        self, node: int, answer: Mapping[str, object], connected: Set[int]
    ) -> bool:
        """Register a node; return False if its answer is not a registration."""
        registration = parse_registration(answer)
        if registration is None:
            return False
        self._store_registrations({node: registration}, connected)
        return True

    def record_model(self, node: int) -> None:
        """Record that a node was sent a model, which ends its offer of parameters."""
        record = self._nodes[node]
        record.has_model = True
        record.capabilities = record.capabilities.without_offer()

    def exclude(self, node: int, reason: str, *, permanently: bool = False) -> None:
        """Leave a node unregistered until it is asked again; log each reason once."""
        if reason not in self._list_errors().values():
            log(WARNING, "%s: node %s: %.1000s", self._who, node, reason)
        record = self._nodes[node]
        record.key = None
        record.error = reason
        if permanently:
            record.asked_at = math.inf  # never due again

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
        new = self._prepare_requests(grid, connected)
        errors = self._register(grid, new, connected, run_id, timeout)
        if new and self._has_clients() and nodes_by_partition(grid):
            # The representatives have replied, so Flower has created all nodes.
            connected = list(grid.get_node_ids())
            due = self._prepare_requests(grid, connected)
            others = [node for node in due if self._nodes[node].tries == 0]
            self._register(grid, others, connected, run_id, timeout)
        if new and not self._has_clients():
            if errors:
                raise self._missing_mod_error(len(connected), errors[0])
            self._warn_no_registration(connected, timeout)
        return self.sort_registered(connected)

    def _select_message_type(self, message_type: str | None) -> None:
        """Ask all nodes again with another type, unless one has registered."""
        if not message_type or message_type == self._message_type:
            return
        if not self._has_clients():
            self._message_type = message_type
            for record in self._nodes.values():
                record.restart_registration()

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
        if self._has_clients() and all(self._nodes[node].tries for node in new):
            # Nodes that have failed before must not delay the registered ones for long.
            timeout = min(timeout, _RETRY_TIMEOUT)
        registered, errors = self._request_and_wait(grid, new, run_id, timeout)
        self._record_asked(new)
        claimed = {registration.key for registration in registered.values()}
        old_holders = [n for n in connected if self._get_record(n).key in claimed]
        if old_holders:
            self._drop_dead_holders(grid, old_holders, run_id, timeout)
        self._store_registrations(registered, set(connected))
        self._log_count()
        return errors

    def sort_registered(self, connected: Iterable[int]) -> list[int]:
        """Return those of the nodes that are registered, ordered by client key."""
        known = filter(self.is_registered, connected)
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
        nodes = [node for node in connected if self.is_pending(node)]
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
        if self._has_clients():
            return self._await_newcomers(grid, run_id, timeout)
        begin = time.monotonic()
        deadline = begin + timeout
        while True:
            connected = self._poll(grid, run_id, timeout, again=True)
            now = time.monotonic()
            if self._has_clients():
                deadline = min(deadline, now + max(now - begin, grace))
            if now >= deadline or not any(map(self.is_pending, connected)):
                break
            time.sleep(_POLL_SECONDS)
        if not self._has_clients() and connected:
            self._check_mod_errors(len(connected))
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
        newcomers = {n for n, r in self._nodes.items() if r.is_pending and r.tries == 1}
        while (now := time.monotonic()) < deadline:
            records = (self._nodes[node] for node in newcomers.intersection(connected))
            if not any(
                r.claim is not None or r.was_asked_after(now - _MIN_GRACE_SECONDS)
                for r in records
                if r.is_pending
            ):
                break
            time.sleep(_POLL_SECONDS)
            connected = self._poll(grid, run_id, timeout)
        return self.sort_registered(connected)

    def _check_mod_errors(self, num_connected: int) -> None:
        """Raise `ProtocolError` if a node has answered without the mod."""
        if errors := self._list_errors():
            node, reason = min(errors.items())
            raise self._missing_mod_error(num_connected, f"node {node}: {reason}")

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
        while not self._has_clients():
            with suppress(ProtocolError):  # others may still be starting
                wait = min(timeout, _IDLE_WAIT_SECONDS)
                self.refresh(grid, run_id, wait, message_type)
            connected = list(grid.get_node_ids())
            if self._has_clients() or not any(map(self.is_pending, connected)):
                break
            if time.monotonic() > deadline:
                break
            time.sleep(_POLL_SECONDS)
        if not self._has_clients():
            self._check_mod_errors(len(connected))

    def available_nodes(self, grid: Grid, run_id: bytes, timeout: float) -> list[int]:
        """Return the nodes that are available now, and register new ones meanwhile.

        The call does not block, because a new node may be busy, starting or dead. The
        node is listed once it has replied. Nodes without the mod are listed last.
        """
        connected = self._poll(grid, run_id, timeout)
        errors = self._list_errors()
        if not self._has_clients() and not errors:
            now = time.monotonic()
            times = (r.asked_at for r in self._nodes.values() if r.asked_at is not None)
            silence = now - min(times, default=now)
            if silence > RETRY_SECONDS:
                self._warn_no_registration(connected, silence)
        others = [n for n in connected if n in errors and not self.is_registered(n)]
        return self.sort_registered(connected) + others

    def _poll(
        self, grid: Grid, run_id: bytes, timeout: float, *, again: bool = False
    ) -> list[int]:
        """Send and collect registrations without blocking; return connected nodes.

        With ``again``, nodes whose request has long been pending get another one.
        """
        deployed = []
        if needs_liveness_polling(grid):
            deployed = self._update_start_times(grid, timeout)
        connected = deployed or list(grid.get_node_ids())
        due = sorted(self._prepare_requests(grid, connected))
        if not again:
            due = [node for node in due if not self.is_pending(node)]
        if due:
            hellos = self._make_requests(due, run_id, timeout)
            taken = set(grid.push_messages(hellos))
            self._await_answers(m for m in hellos if m.metadata.message_id in taken)
            self._record_asked(due)
        self._collect_late_replies(grid, connected)
        return connected

    def _update_start_times(self, grid: Grid, timeout: float) -> list[int]:
        """Record which deployed nodes have restarted; return the connected nodes.

        From Flower 1.43 on, no error reply reports requests that were lost in a restart
        or have expired.
        """
        started = activation_times(grid)
        oldest = time.monotonic() - max(timeout, _MIN_TTL_SECONDS)
        for node in self._nodes.keys() | started.keys():
            record = self._nodes[node]
            record.record_start(started.get(node))
            if record.asked_at is not None and record.asked_at <= oldest:
                record.request_ids.clear()
        return list(started)

    def _record_asked(self, nodes: Iterable[int]) -> None:
        now = time.monotonic()
        for node in nodes:
            self._nodes[node].asked_at = now
            self._nodes[node].tries += 1

    def _await_answers(self, hellos: Iterable[Message]) -> None:
        for metadata in (message.metadata for message in hellos):
            self._nodes[metadata.dst_node_id].request_ids.add(metadata.message_id)

    def _skip_registration(self, grid: Grid, connected: Sequence[int]) -> None:
        """Accept nodes without registration, and log what their apps require."""
        if not is_deployed() and not needs_liveness_polling(grid):
            log(WARNING, _STILL_REGISTERS, self._who)
            self._asks = True
            return
        new = [node for node in connected if not self.is_registered(node)]
        for node in new:
            self.assume_registered(node)
        if new:
            text = (
                "%s: %s nodes participate without registration; each needs %s() of "
                "this release as its first mod"
            )
            log(INFO, text, self._who, len(connected), self._mod)

    def _collect_late_replies(self, grid: Grid, connected: Sequence[int]) -> None:
        """Register the nodes whose replies arrived after the wait had ended."""
        sent_to = dict[str, int]()
        for node, record in self._nodes.items():
            if record.key is None:
                sent_to |= dict.fromkeys(record.request_ids, node)
            else:
                record.request_ids.clear()
        if sent_to:
            replies = list(grid.pull_messages(list(sent_to)))
            registered, _ = self._parse_replies(sent_to, replies)
            answered = {reply.metadata.reply_to_message_id for reply in replies}
            for id_ in answered.intersection(sent_to):
                self._nodes[sent_to[id_]].request_ids.remove(id_)
            self._record_claims(registered, set(connected))
        self._grant_claims(connected)

    def _record_claims(
        self, registered: Mapping[int, Registration], connected: Set[int]
    ) -> None:
        """Note the registrations that have arrived, and log those with a key in use."""
        holders = self._list_holders()
        for node, registration in registered.items():
            self._nodes[node].claim = registration
            self._nodes[node].claimed_at = time.monotonic()
            key = registration.key
            if (holder := holders.get(key)) in connected:
                details = node, key, holder, _DUPLICATE_SECONDS
                log(WARNING, _WAITS_FOR_KEY, self._who, *details)

    def _grant_claims(self, connected: Sequence[int]) -> None:
        """Register the nodes that have answered, unless they must wait for their key.

        A node whose key is in use waits, because the holder may be its former ID.
        """
        claims = [(r.claimed_at, n, r.claim) for n, r in self._nodes.items() if r.claim]
        if not claims:
            return
        held = {self._get_record(node).key for node in connected}
        granted = {}
        for since, node, claim in sorted(claims):
            if claim.key not in held or time.monotonic() - since > _DUPLICATE_SECONDS:
                granted[node] = claim
                self._nodes[node].claim = None
        if granted:
            self._store_registrations(granted, set(connected))
            self._log_count()

    def _log_count(self) -> None:
        """Log the number of nodes once, and again whenever it has doubled."""
        count = len(self._list_holders())
        if count >= 2 * self._num_logged:
            self._num_logged = max(count, 1)
            log(INFO, "%s: %s nodes registered", self._who, count)

    def _prepare_requests(self, grid: Grid, connected: Sequence[int]) -> list[int]:
        """Update the keys that need no request; return the nodes that are due for one.

        Of a large simulation only the representatives are asked, and their replies
        register the other nodes.
        """
        if not self._asks:
            self._skip_registration(grid, connected)
        if not all(map(self.is_registered, connected)):
            for node in nodes_by_partition(grid, more_than=0):
                record = self._nodes[node]
                record.proof = record.proof._replace(is_simulated=True)
            simulated = nodes_by_partition(grid)
            if simulated and self._infer_registrations(simulated):
                connected = select_representatives(simulated)
        self._drop_substitute_keys(connected, set(connected))
        return [node for node in connected if self._is_due(node)]

    def _drop_substitute_keys(
        self, nodes: Iterable[int], connected: Collection[int]
    ) -> None:
        """Unregister each node with a duplicate key whose first holder has left."""
        duplicates = [n for n in nodes if self.client_key(n).endswith(f"@{n}")]
        if not duplicates:
            return
        holders = self._list_holders()
        for node in duplicates:
            reported = self.client_key(node).removesuffix(f"@{node}")
            if holders.get(reported) not in connected:
                self._nodes[node].restart_registration()

    def _is_due(self, node: int) -> bool:
        """Return whether to send a node a registration request now."""
        record = self._get_record(node)
        if record.key is not None or record.claim is not None:
            return False
        backoff = RETRY_SECONDS * 2.0 ** (record.tries - 1)
        return not record.was_asked_after(time.monotonic() - backoff)

    def _infer_registrations(self, simulated: Sequence[int]) -> bool:
        """Register all nodes of a simulation like those that have replied, if any.

        Return False, and register no node, if a reply contradicts the order of
        ``simulated`` or shows that the nodes differ.
        """
        expected = {f"partition-{i}": node for i, node in enumerate(simulated)}
        holders = self._list_holders()
        capabilities = {self.capabilities(node) for node in holders.values()}
        if (
            (holders and self._list_errors())
            or len(capabilities) > 1
            or holders.items() - expected.items()
        ):
            return False
        if capabilities:
            common = capabilities.pop()
            for key, node in expected.items():
                self._nodes[node].key = key
                self._nodes[node].capabilities = common
            text = "%s: these registrations apply to all %s simulated nodes"
            log(INFO, text, self._who, len(expected))
        return True

    def _drop_dead_holders(
        self, grid: Grid, old_holders: Sequence[int], run_id: bytes, timeout: float
    ) -> None:
        """Unregister the nodes that no longer reply and whose keys new nodes claim.

        A killed SuperNode counts as connected for up to a minute, during which it may
        already be back under a new ID.
        """
        alive, _ = self._request_and_wait(grid, old_holders, run_id, timeout)
        for node in old_holders:
            self._nodes[node].asked_at = time.monotonic()
            if node not in alive:
                self._nodes[node].key = None

    def _store_registrations(
        self, registered: Mapping[int, Registration], present: Set[int]
    ) -> None:
        """Store the keys and capabilities that nodes have reported."""
        holders = self._list_holders()
        taken = {key: n for key, n in holders.items() if n in present}
        for node, registration in registered.items():
            key, version = registration.key, registration.release
            if taken.setdefault(key, node) != node:
                text = (
                    "%s: two nodes report the same client key %s; give each SuperNode "
                    "a different partition-id, and each CompressedClient another name="
                )
                log(WARNING, text, self._who, key)
                key = f"{key}@{node}"
            # The key's previous node has left; it registers again if it returns.
            if holders.get(key, node) != node:
                del self._nodes[holders[key]]
            holders[key] = node
            if version != fl_lowrank.__version__:
                text = "%s: the server has version %s, but node %s runs fl-lowrank %s"
                log(WARNING, text, self._who, fl_lowrank.__version__, node, version)
            self._nodes[node].register(key, registration)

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
        self._await_answers(m for m in hellos if m.metadata.message_id not in answered)
        return self._parse_replies(sent_to, replies)

    def _make_requests(
        self, nodes: Sequence[int], run_id: bytes, timeout: float
    ) -> list[Message]:
        """Return a registration request for each node."""
        hellos = []
        for node in nodes:
            request = self.create_request(node, run_id, timeout)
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
            if (registration := _read_registration(reply)) is not None:
                registered[node] = registration
                continue
            otherwise = "its reply is not a registration"
            reason = str(reply.error.reason) if reply.has_error() else otherwise
            by_reason.setdefault(reason, []).append(node)
            if not is_unanswered(reply):
                errors.append(f"node {node}: {reason}")
                self._nodes[node].error = reason
        for reason, (node, *others) in by_reason.items():
            more = f" and {len(others)} more" if others else ""
            log(WARNING, "%s: node %s%s: %s", self._who, node, more, reason)
        return registered, errors


def _read_registration(reply: Message) -> Registration | None:
    if reply.has_error():
        return None
    return parse_registration(reply.content.config_records.get(REQUEST_KEY, {}))
