"""Registers nodes over a Grid: sends the requests, and waits for the answers.

In a deployment, registration takes about ten seconds. If the user turns it off, each
client's key is derived from its node ID. In a large simulation, a few nodes register
for all; see `simulated`. `ClientRegistry` holds the results.
"""

import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from logging import INFO, WARNING

from flwr.app import ConfigRecord, Message, MessageType, RecordDict
from flwr.serverapp import Grid

from fl_lowrank.errors import ProtocolError
from fl_lowrank.flower.internals import MAX_TTL, activation_times, is_deployed, log
from fl_lowrank.parsing.names import format_names
from fl_lowrank.wire.requests import REQUEST_KEY

from ..incoming.matching import is_unanswered, match_by_request_id
from .grid_traits import can_poll, can_pull, needs_liveness_polling
from .node_record import NodeState, Registration, parse_registration
from .notices import NOTICE_SECONDS, pack_notice
from .registry import RETRY_SECONDS, ClientRegistry
from .simulated import nodes_by_partition, select_representatives
from .waiting import send_and_receive

_RETRY_TIMEOUT = 30.0  # timeout of a repeated request, while registered nodes wait
_IDLE_WAIT_SECONDS = 5.0  # wait for idle nodes before an asynchronous loop
#: Minimum wait for the other nodes after the first has registered. Even identical nodes
#: reply several seconds apart, because each polls for messages at its own times.
_MIN_GRACE_SECONDS = 20.0
_POLL_SECONDS = 0.5  # between two polls for the first replies
#: Minimum time-to-live of a registration request. It is long because Flower logs an
#: error for each expired reply, and clients may start slowly.
_MIN_TTL_SECONDS = 3600.0

_STILL_REGISTERS = (
    "%s: registration=False applies only to a deployment. These nodes register, since "
    "simulated nodes have new IDs in every run, and are known by their partition-id"
)
_WITHOUT_REGISTRATION = (
    "%s: %s nodes participate without registration; each needs %s() of this release as "
    "its first mod"
)
_NO_REGISTRATION = (
    "%s: none of %s nodes registered (no answer within %.0f s); their ClientApps may "
    "still be starting. %s"
)


class Registrar:
    """Fills a `ClientRegistry` with the nodes of a Grid.

    Parameters
    ----------
    registry : ClientRegistry
        The table of nodes.
    mod : str
        Name of the mod that the strategy requires, for logs and errors.
    key : str
        Key of the mod's requests in a message's config.
    asks : bool
        Whether deployed nodes must register. If False, all are assumed to run this
        release, with its mod first. Simulated nodes reply immediately, and always
        register.
    """

    def __init__(
        self,
        registry: ClientRegistry,
        mod: str = "CompressionMod",
        key: str = REQUEST_KEY,
        *,
        asks: bool = True,
    ) -> None:
        self.registry = registry
        self._who = registry.who
        self._mod = mod
        self._key = key
        self.asks = asks
        self._message_type = MessageType.TRAIN
        self._num_logged = 0
        self._has_warned = False
        self._notices = set[str]()  # the IDs of those without an answer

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
        self._select_message_type(message_type)
        if needs_liveness_polling(grid):
            poll = partial(self._poll, grid, run_id, timeout)
            connected = self._wait(poll, timeout, _MIN_GRACE_SECONDS)
        else:
            timeout = min(timeout, round_timeout or timeout)
            connected = self._exchange(grid, run_id, timeout)
        self._check_mod_errors(connected)
        return self.registry.sort_registered(connected)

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
        self._select_message_type(message_type)
        if can_poll(grid):
            poll = partial(self._poll, grid, run_id, timeout)
            connected = self._wait(poll, timeout, _IDLE_WAIT_SECONDS)
        elif not self.registry.count_clients():
            seconds = min(timeout, _IDLE_WAIT_SECONDS)  # this is the grace period too
            connected = self._wait(
                partial(self._exchange, grid, run_id, seconds), timeout
            )
        else:
            return
        self._check_mod_errors(connected)

    def available_nodes(self, grid: Grid, run_id: bytes, timeout: float) -> list[int]:
        """Return the nodes that are available now, and register new ones meanwhile.

        The call does not block, because a new node may be busy, starting or dead. The
        node is listed once it has replied. Nodes without the mod are listed last.
        """
        registry = self.registry
        register = self._poll if can_pull(grid) else self._exchange
        connected = register(grid, run_id, timeout)
        if not registry.count_clients():
            now = time.monotonic()
            times = (registry.get_record(node).first_asked_at for node in connected)
            silence = now - min((t for t in times if t is not None), default=now)
            if silence > RETRY_SECONDS:
                self._warn_of_silence(connected, silence)
        return registry.sort_registered(connected) + list(
            registry.list_errors(connected)
        )

    def describe_silent_nodes(self, connected: Iterable[int]) -> str:
        """Return a hint naming the connected but silent nodes, or an empty string."""
        nodes = list(filter(self.registry.is_pending, connected))
        if not nodes:
            return ""
        return (
            f"Nodes that are connected but have not replied: {format_names(nodes)}. "
            "Check the logs of these SuperNodes to see why their ClientApps do not "
            "start"
        )

    def _select_message_type(self, message_type: str | None) -> None:
        """Ask all nodes again with another type, unless one has registered."""
        if not message_type or message_type == self._message_type:
            return
        if not self.registry.count_clients():
            self._message_type = message_type
            self.registry.restart_registrations()

    def _wait(
        self, poll: Callable[[], list[int]], timeout: float, grace: float | None = None
    ) -> list[int]:
        """Poll until no node is worth waiting for; return the connected nodes.

        The nodes that are connected at the start of a run launch their apps at the same
        time. After the first reply, the other nodes therefore get the same time again,
        and at least ``grace`` seconds. Slower nodes join in a later round. Later calls
        wait only for the nodes that have just connected, which plain Flower would
        sample.
        """
        registry = self.registry
        is_start = not registry.count_clients()
        begin = time.monotonic()
        deadline = begin + timeout
        connected = poll()
        newcomers = {node for node in connected if registry.get_record(node).tries == 1}
        while True:
            now = time.monotonic()
            pending = list(filter(registry.is_pending, connected))
            if not is_start:
                pending = [
                    n for n in pending if n in newcomers and self._is_expected(n)
                ]
            elif registry.count_clients():
                rest = 0.0 if grace is None else max(now - begin, grace)
                deadline = min(deadline, now + rest)
            if not pending:
                return connected
            if now >= deadline:
                self._warn_of_silence(connected, timeout)
                return connected
            time.sleep(_POLL_SECONDS)
            connected = poll()

    def _is_expected(self, node: int) -> bool:
        """Return whether a newcomer will probably be registered soon.

        A silent node delays one round only. A restarted SuperNode also waits for its
        key, until Flower notices that its old node ID is dead.
        """
        record = self.registry.get_record(node)
        if record.state is NodeState.WAITING:
            return True
        is_recent = record.was_asked_after(time.monotonic() - _MIN_GRACE_SECONDS)
        return is_recent and record.tries == 1

    def _poll(self, grid: Grid, run_id: bytes, timeout: float) -> list[int]:
        """Send and collect registrations without blocking; return connected nodes.

        Nodes whose request has long been pending get another one.
        """
        registry = self.registry
        started = {}
        if needs_liveness_polling(grid):
            started = activation_times(grid)
            oldest = time.monotonic() - max(timeout, _MIN_TTL_SECONDS)
            registry.record_start_times(started, oldest)
        connected = list(started or grid.get_node_ids())
        due = sorted(self._list_due(grid, connected))
        if due:
            requests = self._create_requests(due, run_id, timeout)
            taken = set(grid.push_messages(requests))
            for metadata in (request.metadata for request in requests):
                id_ = metadata.message_id if metadata.message_id in taken else None
                registry.record_asked(metadata.dst_node_id, id_)
        self._collect_answers(grid, connected)
        self._send_notices(grid, run_id)
        return connected

    def _exchange(self, grid: Grid, run_id: bytes, timeout: float) -> list[int]:
        """Do the work of `_poll` for a Grid that waits by a clock of its own."""
        registry = self.registry
        connected = list(grid.get_node_ids())
        self._collect_answers(grid, connected)
        self._send_notices(grid, run_id)
        due = self._list_due(grid, connected)
        if not due:
            return connected
        self._register(grid, due, connected, run_id, timeout)
        self._warn_of_silence(connected, timeout)
        if registry.count_clients() and nodes_by_partition(grid):
            # The representatives have replied, so Flower has created all nodes.
            connected = list(grid.get_node_ids())
            due = self._list_due(grid, connected)
            due = [node for node in due if registry.get_record(node).tries == 0]
            self._register(grid, due, connected, run_id, timeout)
        return connected

    def _send_notices(self, grid: Grid, run_id: bytes) -> None:
        """Tell newly excluded nodes why, and discard their answers."""
        notices = [
            self._create_message(node, pack_notice(exclusion, run_id), _MIN_TTL_SECONDS)
            for node, exclusion in self.registry.exclusions.take_notices().items()
        ]
        if notices and not can_pull(grid):
            send_and_receive(grid, notices, timeout=NOTICE_SECONDS)
        elif notices:
            self._notices.update(filter(None, grid.push_messages(notices)))
        if self._notices:
            answers = grid.pull_messages(sorted(self._notices))
            self._notices -= {reply.metadata.reply_to_message_id for reply in answers}

    def _register(
        self,
        grid: Grid,
        nodes: Sequence[int],
        connected: Sequence[int],
        run_id: bytes,
        timeout: float,
    ) -> None:
        """Ask nodes and wait for them, and then for the holders of their keys.

        A killed SuperNode counts as connected for up to a minute, so a holder that does
        not answer is taken to have left.
        """
        if not nodes:
            return
        registry = self.registry
        has_failed = all(registry.get_record(node).tries for node in nodes)
        if has_failed and registry.count_clients():
            timeout = min(timeout, _RETRY_TIMEOUT)  # the registered nodes are waiting
        for node, claim in self._ask(grid, nodes, run_id, timeout).items():
            registry.record_claim(node, claim)
        rivals = registry.list_rivals(set(connected))
        holders = sorted({rivals[node] for node in nodes if node in rivals})
        alive = self._ask(grid, holders, run_id, timeout) if holders else {}
        for node in set(holders).difference(alive):
            registry.restart_registration(node)
            registry.record_asked(node)
        self._settle_claims(list({*connected, *nodes}), alive)

    def _ask(
        self, grid: Grid, nodes: Sequence[int], run_id: bytes, timeout: float
    ) -> dict[int, Registration]:
        """Request registrations, and return those that arrive in time."""
        requests = self._create_requests(nodes, run_id, timeout)
        replies = list(send_and_receive(grid, requests, timeout=timeout))
        sent_to = {}
        for metadata in (request.metadata for request in requests):
            self.registry.record_asked(metadata.dst_node_id, metadata.message_id)
            sent_to[metadata.message_id] = metadata.dst_node_id
        return self._read_replies(sent_to, replies)

    def _collect_answers(self, grid: Grid, connected: Sequence[int]) -> None:
        """Pull the answers that have arrived, and register their nodes if possible."""
        sent_to = self.registry.list_requests(connected)
        if sent_to and can_pull(grid):
            replies = list(grid.pull_messages(list(sent_to)))
            for node, claim in self._read_replies(sent_to, replies).items():
                self.registry.record_claim(node, claim)
        self._settle_claims(connected, alive=())

    def _settle_claims(self, connected: Sequence[int], alive: Collection[int]) -> None:
        """Register the nodes that have answered; log the total whenever it doubles."""
        if self.registry.settle_claims(connected, set(connected), alive):
            count = self.registry.count_clients()
            if count >= 2 * self._num_logged:
                self._num_logged = count
                log(INFO, "%s: %s nodes registered", self._who, count)

    def _list_due(self, grid: Grid, connected: Sequence[int]) -> list[int]:
        """Register the nodes that need no request; return those that are due for one.

        Of a large simulation only the representatives are asked, and their replies
        register the other nodes.
        """
        registry = self.registry
        if not self.asks:
            self._skip_registration(grid, connected)
        if not all(map(registry.is_registered, connected)):
            registry.record_simulated(nodes_by_partition(grid, more_than=0))
            simulated = nodes_by_partition(grid)
            if simulated and registry.infer_registrations(simulated):
                connected = select_representatives(simulated)
                if registry.count_clients():
                    text = "%s: these registrations apply to all %s simulated nodes"
                    log(INFO, text, self._who, len(simulated))
        return registry.list_due(connected, set(connected))

    def _skip_registration(self, grid: Grid, connected: Sequence[int]) -> None:
        """Accept nodes without registration, and log what their apps require."""
        if not is_deployed() and not needs_liveness_polling(grid):
            log(WARNING, _STILL_REGISTERS, self._who)
            self.asks = True
            return
        new = [node for node in connected if not self.registry.is_registered(node)]
        for node in new:
            self.registry.assume_registered(node)
        if new:
            log(INFO, _WITHOUT_REGISTRATION, self._who, len(connected), self._mod)

    def _create_requests(
        self, nodes: Sequence[int], run_id: bytes, timeout: float
    ) -> list[Message]:
        """Return a registration request for each node."""
        create, ttl = self.registry.create_request, max(timeout, _MIN_TTL_SECONDS)
        return [self._create_message(n, create(n, run_id, timeout), ttl) for n in nodes]

    def _create_message(self, node: int, request: bytes, ttl: float) -> Message:
        content = RecordDict({self._key: ConfigRecord({self._key: request})})
        return Message(content, node, self._message_type, ttl=min(ttl, MAX_TTL))

    def _read_replies(
        self, sent_to: Mapping[str, int], replies: Iterable[Message]
    ) -> dict[int, Registration]:
        """Return the registrations, and record the errors of the other replies.

        ``sent_to`` maps the IDs of the requests to their nodes.
        """
        valid, failures = match_by_request_id(self._who, sent_to, replies)
        answers = {}
        for request, reply in (failures | valid).items():
            self.registry.close_request(sent_to[request], request)
            answers[sent_to[request]] = reply
        registrations = {}
        by_reason = dict[str, list[int]]()
        for node, reply in sorted(answers.items()):
            if (registration := _read_registration(reply)) is not None:
                registrations[node] = registration
                continue
            otherwise = "its reply is not a registration"
            reason = str(reply.error.reason) if reply.has_error() else otherwise
            by_reason.setdefault(reason, []).append(node)
            if not is_unanswered(reply):
                self.registry.record_error(node, reason)
        for reason, (node, *others) in by_reason.items():
            more = f" and {len(others)} more" if others else ""
            log(WARNING, "%s: node %s%s: %s", self._who, node, more, reason)
        return registrations

    def _check_mod_errors(self, connected: Sequence[int]) -> None:
        """Raise `ProtocolError` if no node has registered, but some have answered."""
        if self.registry.count_clients():
            return
        if errors := self.registry.list_errors(connected):
            node, reason = min(errors.items())
            raise ProtocolError(
                f"{self._who}: none of {len(connected)} nodes registered (node {node}: "
                f"{reason}); check that {self._mod}() is the first of the ClientApp's "
                "mods"
            )

    def _warn_of_silence(self, connected: Sequence[int], seconds: float) -> None:
        """Warn once if no node has answered, although clients had time to start."""
        if self._has_warned or seconds <= _IDLE_WAIT_SECONDS:
            return
        registry = self.registry
        if not registry.count_clients() and not registry.list_errors(connected):
            self._has_warned = True
            advice = self.describe_silent_nodes(connected)
            log(WARNING, _NO_REGISTRATION, self._who, len(connected), seconds, advice)


def _read_registration(reply: Message) -> Registration | None:
    if reply.has_error():
        return None
    return parse_registration(reply.content.config_records.get(REQUEST_KEY, {}))
