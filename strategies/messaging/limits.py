"""Keeps each message within what its client's byte limits leave of the round.

A client cuts its own updates, and `LimitedRoute` cuts the deltas of the model. What
remains too large is not sent. If no later message could fit either, the client is no
longer sampled.
"""

from collections.abc import Collection
from dataclasses import dataclass, replace
from logging import INFO, WARNING

from flwr.app import ArrayRecord, Message

from fl_lowrank.errors import ProtocolError
from fl_lowrank.flower.coalescing import NPY_HEADER_BYTES
from fl_lowrank.flower.internals import count_array_bytes
from fl_lowrank.limits import (
    MIN_LIMIT,
    STARVING_SHARE,
    Excess,
    advise_limit,
    describe_excess,
    is_starving,
    read_advised_limits,
    read_excess,
)
from fl_lowrank.model.codec import ModelCodec
from fl_lowrank.model.exact_arrays import split_lossy_and_exact
from fl_lowrank.parsing.names import format_names
from fl_lowrank.plan.causes import Cause
from fl_lowrank.plan.rules import Reason
from fl_lowrank.wire.payloads import num_bytes
from fl_lowrank.wire.requests import MOMENTS_KEY, Reply, Request

from ..incoming.matching import NO_REQUEST, PendingRequest
from ..ledger import DIRECTIONS, Direction, Entry, MessageContext
from .allowance import Allowance, is_skewed
from .plain_downlink import Batch
from .run_state import RunState
from .starving import warn_of_starving

#: The bytes of a masked integer: at the full width, and in Flower's own reply.
_MASKED_BYTES, _PLAIN_MASKED_BYTES = 4, 8
#: These keep single messages from being compressed, and later ones may fit.
_PASSING = Reason.SEVERAL_MESSAGES, Cause.NOT_REGISTERED, Cause.BEFORE_RUN
#: For these reasons, a reply holds a whole model.
_WHOLE_REPLIES = Reason.OTHER_MESSAGE, Cause.CLIENTS_FAILED
#: The default error targets relax during so many rounds.
_FIRST_ROUNDS = 20
#: A client that was sampled to evaluate in so many rounds in a row will be again.
_MIN_STREAK = 3
#: A whole model with a cause on the server is exempt once in so many rounds.
_RENEWAL_ROUNDS = 10

_EXCLUDED = "{} is no longer sampled: {}"
_NOT_SENT = "%s: a message was not sent: %s"
_REFUSED = "%s: %s has refused a message: %s"
_SECURE = "secure aggregation needs all of its masked integers and precise models"
_MOMENTS = "moments=True adds the optimizer's moments to the usual message"
_NO_DOWNLINK = "models are sent uncompressed, as with downlink=None"
_LOSSLESS = "the model's lossless arrays, masks and headers leave no room for a delta"
_NO_REQUEST = "the message cannot be compressed ({})"
_SPENT = "earlier messages of the round have used it up"
_LAGGING = (
    "the download limit of {} has left its model too far from the global one, so its "
    "evaluation would mislead; raise the limit, or evaluate on the server"
)
_NO_DELTA = (
    "the download limit of {} leaves no room for a delta in this round, or the model "
    "is not finite; send a limited client one model to train in each round"
)
_EXEMPT = (
    "%s: a whole model of %d bytes exceeds the %sload limit of %s, %d bytes per "
    "round. It is exempt, since the client cannot take part without it, and "
    "ledger.usage() counts it. initial_arrays= on the clients avoids the first one"
)
_ALSO_LOW = (
    ". The {}load limit of {} bytes is too low as well; the smallest sufficient limit "
    "is {} bytes"
)
_DEFERRED = (
    "the server has no reference of {} to build on, and a whole model for a cause on "
    f"the server may exceed its download limit only once in {_RENEWAL_ROUNDS} rounds. "
    "Check the server's disk and FL_LOWRANK_REFERENCE_BYTES, or raise that limit"
)
_NO_CLIENTS = "{}: round {} has no clients, because " + _DEFERRED
_SKEWED = (
    "the models of {} of {} clients lag behind for their download limits, so the other "
    "evaluations would misrepresent the global model"
)
_NO_EVALUATION = (
    "%s: clients' evaluations are withheld in rounds in which %s. Evaluate on the "
    "server with evaluate_fn, or raise the download limits to about: %s. If most of "
    "the model is frozen, pass initial_arrays= on these clients instead"
)
_REPLACED = (
    "%s: the upload limit of %s is too low for the written uplink=, so such updates "
    "are encoded by budget instead; ledger.usage() counts them"
)
_RENEWED = (
    "%s: all clients have used up their byte limits before the version is complete, so "
    "they begin another round within it. To avoid that, lower buffer_size"
)


@dataclass(frozen=True)
class LimitGuard:
    """Applies the clients' limits, given their `Budgets`.

    It does nothing for a client without limits.
    """

    state: RunState

    def _count_spent(self, about: MessageContext, direction: Direction) -> int:
        """Return what has been used of a limit before a message or its reply."""
        budget = self.state.budgets.get(about.client, direction)
        if direction == "up" and budget.blocked == about.round:
            return budget.limit
        spent = budget.count_spent(about.round) if budget.limit else 0
        # An asynchronous loop evaluates a version when the next round has begun.
        overlaps = self.state.in_flight.is_asynchronous and about.purpose == "evaluate"
        if overlaps and budget.limit and budget.trained == about.round - 1:
            return spent + budget.training
        return spent

    def _find_room(self, about: MessageContext, direction: Direction) -> int:
        limit = self.state.budgets.get(about.client, direction).limit
        return max(limit - self._count_spent(about, direction), 0)

    def record_limits(self, about: MessageContext, node: int) -> None:
        """Record the limits of a client that is about to get a message."""
        limits = about.capabilities.upload_limit, about.capabilities.download_limit
        self.state.budgets.set_limits(about.client, *limits)
        usage = self.state.ledger.by_client
        usage.record_limits(about.client, *limits)
        usage.rename_client(f"node-{node}", about.client)

    def grant(self, about: MessageContext) -> Allowance | None:
        """Return what a client may be sent now; None without a download limit."""
        if not (limit := about.capabilities.download_limit):
            return None
        may_cut = not self.state.secure.is_used and self.state.moment_average is None
        down = self.state.budgets.get(about.client, "down")
        is_regular = down.streak >= _MIN_STREAK and down.evaluated >= about.round - 1
        owner = self.state.clients.get_entry(about.client).owner
        return Allowance(
            limit,
            self._count_spent(about, "down"),
            may_cut,
            is_regular,
            holds_model=down.holder is not None and down.holder == owner,
            may_renew=down.renewed is None
            or about.round - down.renewed >= _RENEWAL_ROUNDS,
        )

    def add_limits(self, request: Request, pending: PendingRequest) -> Request:
        """Tell a limited client what its upload limit leaves for the reply."""
        if not pending.capabilities.has_limits:
            return request
        recovery = self.state.recovery
        return replace(
            request,
            knows_limits=True,
            upload_limit=pending.capabilities.upload_limit,
            download_limit=pending.capabilities.download_limit,
            round=max(pending.round, 0),
            received_bytes=self._count_spent(pending, "down"),
            spent_bytes=self._count_spent(pending, "up"),
            is_exempt=recovery.uncompressed and recovery.cause is Cause.CLIENTS_FAILED,
        )

    def check_batch(self, batch: Batch) -> str | None:
        """Record what the downlink has found; return why no message may be sent."""
        if batch.trains and not self.state.in_flight.is_asynchronous:
            self.check_round_has_clients(
                before=next(iter(batch.pending.values())).round
            )
        for client, allowance in batch.allowances.items():
            budget, pending = (
                self.state.budgets.get(client, "down"),
                batch.pending[client],
            )
            if allowance.fixed:
                budget.advised = advise_limit(allowance.fixed, allowance.usual)
            if pending.purpose == "evaluate":
                budget.record_evaluation(pending.round)
                # A round's evaluation and training each carry the fixed bytes.
                size = 2 * allowance.fixed + max(allowance.usual, allowance.limit)
                budget.helpful = advise_limit(size) if allowance.is_lagging else 0
                if budget.helpful:
                    usage = self.state.ledger.by_client
                    usage.record_lag(client, pending.round, budget.helpful)
        if not batch.is_skewed:
            return None
        return self.explain_skew(
            [m.metadata.dst_node_id for m in batch.messages.values()]
        )

    def explain_skew(self, nodes: Collection[int]) -> str | None:
        """Return and log why the last evaluations of some nodes must not count."""
        clients = map(self.state.registry.client_key, nodes)
        budgets = {client: self.state.budgets.get(client, "down") for client in clients}
        lagging = {client: x for client, x in budgets.items() if x.helpful}
        if not is_skewed(len(lagging), len(nodes)):
            return None
        usage = self.state.ledger.by_client
        usage.record_unevaluated(max(x.evaluated for x in lagging.values()))
        advised = [
            f"{client} {lag.advised_limit} bytes"
            for client, lag in usage.lagging.items()
            if client in lagging
        ]
        reason = _SKEWED.format(len(lagging), len(nodes))
        self.state.advice.warn_once(_NO_EVALUATION, reason, format_names(advised))
        return reason

    def check_round_has_clients(self, before: int | None = None) -> None:
        """Raise `ProtocolError` if all clients of a round have had to sit out.

        With ``before``, a round is checked only if it is earlier than that one.
        """
        budgets = self.state.budgets
        if budgets.deferred > budgets.trained and budgets.deferred != before:
            self._raise_without_clients()

    def _raise_without_clients(self) -> None:
        who, round_ = self.state.advice.who, self.state.budgets.deferred
        raise ProtocolError(_NO_CLIENTS.format(who, round_, "a limited client"))

    def check_message(
        self, message: Message, pending: PendingRequest, allowance: Allowance | None
    ) -> str | None:
        """Return why a message must not be sent, and log that; None if it may be."""
        if not pending.capabilities.has_limits:
            return None
        allowance = allowance or self.grant(pending)
        if size := self._bound_upload(pending):
            return self._refuse(message, pending, "up", size)
        if allowance is None or allowance.is_exempt:
            return None
        if allowance.is_lagging:
            return self._explain_lag(pending, allowance)
        size = count_array_bytes(message)
        if allowance.needed:  # which covers only the model
            moments = message.content.array_records.get(MOMENTS_KEY, ArrayRecord())
            size = allowance.needed + sum(len(x.data) for x in moments.values())
        if allowance.needed or size > allowance.room:
            size += allowance.envelope
            return self._refuse(
                message,
                pending,
                "down",
                size,
                allowance.usual if allowance.fixed else 0,
            )
        if allowance.usual:
            is_starved = is_starving(allowance.limit, allowance.fixed, allowance.usual)
            self._record_cut(pending, "down", is_starved=is_starved)
        return None

    def _explain_lag(self, pending: PendingRequest, allowance: Allowance) -> str:
        """Return why a client gets no model now, and log that once."""
        text, level = _LAGGING, INFO  # `explain_skew` warns if that matters
        if pending.purpose == "train":
            text, level = _NO_DELTA, WARNING
            self.state.budgets.get(pending.client, "down").blocked = pending.round
            if allowance.has_server_cause:
                self.state.budgets.deferred = pending.round
        if allowance.has_server_cause:
            text, level = _DEFERRED, WARNING
        reason = text.format(pending.client)
        self.state.advice.warn_once(_NOT_SENT, reason, level=level, kind=text)
        return reason

    def check_other_message(self, message: Message, round_: int) -> str | None:
        """Do the same for a message that is sent as it is, such as a query."""
        node, registry = message.metadata.dst_node_id, self.state.registry
        capabilities = registry.capabilities(node)
        if not capabilities.download_limit:
            return None
        client = registry.client_key(node)
        about = MessageContext(client, round_, "evaluate", capabilities=capabilities)
        self.record_limits(about, node)
        if (size := count_array_bytes(message)) <= self._find_room(about, "down"):
            return None
        cause = _NO_REQUEST.format(Reason.OTHER_MESSAGE)
        return self._warn_of_excess(about, "down", size, cause)

    def _bound_upload(self, pending: PendingRequest) -> int:
        """Return the size of a training reply that is sure not to fit; otherwise 0."""
        if pending.purpose != "train" or not pending.capabilities.upload_limit:
            return 0
        model, has_request = pending.sent, pending.request is not NO_REQUEST
        if self.state.secure.is_used:
            width = _MASKED_BYTES if has_request else _PLAIN_MASKED_BYTES
            sizes = (NPY_HEADER_BYTES + width * t.numel for t in model.layout.values())
            size = NPY_HEADER_BYTES + sum(sizes)
        elif not has_request:
            size = model.num_bytes
        else:
            size = 0 if pending.request.is_exempt else MIN_LIMIT
        return size if size > self._find_room(pending, "up") else 0

    def _refuse(
        self,
        message: Message,
        pending: PendingRequest,
        direction: Direction,
        size: int,
        usual: int = 0,
    ) -> str:
        """Explain an excess, and exclude the client if later messages have it too."""
        limit = self.state.budgets.get(pending.client, direction).limit
        if pending.purpose == "train":
            self.state.budgets.get(pending.client, direction).blocked = pending.round
        if size <= limit:
            return self._warn_of_excess(pending, direction, size, _SPENT)
        cause = self._find_cause(pending)
        if pending.bypass in _PASSING:
            return self._warn_of_excess(pending, direction, size, cause)
        text = describe_excess(direction, limit, size, cause, usual)
        return self._exclude(pending, message.metadata.dst_node_id, text)

    def _exclude(self, pending: PendingRequest, node: int, text: str) -> str:
        """Exclude a client, with advice for both directions; return the reason."""
        advised = list(read_advised_limits(text))
        estimates = self._estimate_limits(pending) if any(advised) else (0, 0)
        for i, limit in enumerate(pending.capabilities.limits):
            if not advised[i] and 0 < limit < estimates[i]:
                advised[i] = estimates[i]
                text += _ALSO_LOW.format(DIRECTIONS[i], limit, advised[i])
        reason = _EXCLUDED.format(pending.client, text)
        self.state.registry.exclude(node, reason, (advised[0], advised[1]))
        return reason

    def _estimate_limits(self, pending: PendingRequest) -> tuple[int, int]:
        """Return the limits that a client would need, before a message shows them."""
        model, state = pending.sent, self.state
        if not state.downlink.compresses:  # for training and evaluation
            down = advise_limit(2 * model.num_bytes)
        else:
            down = state.budgets.get(pending.client, "down").advised
        if pending.request is NO_REQUEST or state.secure.is_used:
            return 0, down
        lossy, exact = split_lossy_and_exact(model.layout, pending.request.exact)
        shared = ModelCodec(pending.request.codec).shared_compressor
        usual = shared.asked_bytes(num_bytes(lossy)) if shared else 0.0
        return advise_limit(MIN_LIMIT + num_bytes(exact), round(usual)), down

    def _find_cause(self, pending: PendingRequest) -> str:
        state = self.state
        if state.secure.is_used:
            return _SECURE
        if pending.request is NO_REQUEST:
            assert pending.bypass is not None
            why = pending.bypass
            return _NO_REQUEST.format(why.reason if isinstance(why, Cause) else why)
        if not state.downlink.compresses:
            return _NO_DOWNLINK
        return _LOSSLESS if state.moment_average is None else _MOMENTS

    def _warn_of_excess(
        self, about: MessageContext, direction: Direction, size: int, cause: str
    ) -> str:
        budget = self.state.budgets.get(about.client, direction)
        size += self._count_spent(about, direction)
        text = describe_excess(direction, budget.limit, size, cause)
        reason = f"{about.client}: {text}"
        self.state.advice.warn_once(_NOT_SENT, reason, kind=direction + cause)
        return reason

    def record_message(
        self,
        entry: Entry,
        pending: PendingRequest,
        allowance: Allowance | None = None,
        *,
        restarts: bool = False,
    ) -> None:
        """Exempt a message that has been counted, or charge its envelope too.

        A message that ``restarts`` the training holds all trained arrays whole.
        """
        state = self.state
        budget = state.budgets.get(entry.client, "down")
        if allowance is not None and entry.size_bytes > allowance.room:
            self._exempt(entry)  # only a whole model has passed `check_message`
            if allowance.has_server_cause:
                budget.renewed = entry.round
            return
        if allowance is not None:
            budget.spent += allowance.envelope
        is_whole = restarts or pending.bypass in _PASSING
        if is_whole or state.downlink.has_sent_whole_model(entry.client):
            state.ledger.by_client.record_whole_model(entry, is_exempt=False)

    def record_reply(self, pending: PendingRequest, entry: Entry) -> None:
        """Note who holds a model; exempt a reply in a fallback or to a query."""
        state = self.state
        if pending.is_open and state.downlink.has_reference(pending.client):
            owner = state.clients.get_entry(pending.client).owner
            state.budgets.get(pending.client, "down").holder = owner
        if pending.request.is_exempt or pending.bypass in _WHOLE_REPLIES:
            if 0 < pending.capabilities.upload_limit < entry.size_bytes:
                self._exempt(entry)
            else:
                state.ledger.by_client.record_whole_model(entry, is_exempt=False)
        elif pending.bypass in _PASSING:
            state.ledger.by_client.record_whole_model(entry, is_exempt=False)

    def record_update(self, pending: PendingRequest, reply: Reply) -> None:
        """Record what its upload limit has done to an accepted update."""
        self.state.budgets.get(pending.client, "up").has_sufficed = True
        if reply.is_cut:
            self.state.ledger.by_client.record_cut_update(pending.client)
            if self.state.uplink.is_written:
                self.state.advice.warn_once(_REPLACED, pending.client)
        self._record_cut(pending, "up", is_starved=reply.is_starved)

    def record_missing_reply(self, pending: PendingRequest) -> None:
        """Assume that an update that has not arrived has used up the round's limit."""
        if pending.capabilities.upload_limit and pending.purpose == "train":
            budget = self.state.budgets.get(pending.client, "up")
            budget.blocked = max(budget.blocked, pending.round)

    def _exempt(self, entry: Entry) -> None:
        budget = self.state.budgets.get(entry.client, entry.direction)
        budget.refund(entry)
        self.state.ledger.by_client.record_whole_model(entry, is_exempt=True)
        details = entry.size_bytes, entry.direction, entry.client, budget.limit
        self.state.advice.warn_once(_EXEMPT, *details, level=INFO)

    def record_refusal(self, pending: PendingRequest, node: int, reason: str) -> None:
        """React to a client's refusal, if one of its limits has caused it."""
        if (excess := read_excess(reason)) is None:
            return
        kind, text = excess
        state = self.state
        trains = pending.purpose == "train"
        budget = state.budgets.get(pending.client, "up")
        # One odd reply, as after an overflow, says nothing about the next one.
        may_pass = budget.has_sufficed or pending.bypass in _PASSING
        if trains:
            budget.blocked = pending.round
            budget.has_sufficed &= kind is not Excess.TOO_LOW
        if kind is Excess.UNKNOWN and state.registrar.asks:
            state.registry.distrust_registrations(node)
        elif kind in (Excess.INVALID, Excess.UNKNOWN) or (
            kind is Excess.TOO_LOW and trains and not may_pass
        ):
            self._exclude(pending, node, text)
        else:
            state.advice.warn_once(_REFUSED, pending.client, text, kind=kind)
            if not state.registry.is_registered(node):  # it can answer now
                state.registry.restart_registration(node)

    def _record_cut(
        self, pending: PendingRequest, direction: Direction, *, is_starved: bool
    ) -> None:
        """Record how far a limit has cut a message, and warn if that will last.

        An error target enlarges the messages of the first rounds. For a limit that may
        suffice later, the warning therefore waits for a later round, or the summary.
        """
        budget = self.state.budgets.get(pending.client, direction)
        budget.is_starved = is_starved
        if not is_starved:
            return
        shared = ModelCodec(pending.request.codec).shared_compressor
        asked = shared.asked_bytes(pending.sent.num_bytes) if shared else 0.0
        may_suffice = 0.0 < STARVING_SHARE * asked <= budget.limit
        if pending.round > _FIRST_ROUNDS or not may_suffice:
            warn_of_starving(self.state.advice, self.state.budgets)

    def list_spent_nodes(self, round_: int) -> set[int]:
        """Return the nodes that have trained in a round, and have no room for more."""
        spent = set[str]()
        for client, _, budget in self.state.budgets:
            has_used_most = 0 < budget.limit < 2 * budget.count_spent(round_)
            if budget.blocked == round_ or (has_used_most and budget.trained == round_):
                spent.add(client)
        owners = (self.state.clients.get_entry(client).owner for client in spent)
        exclusions = self.state.registry.exclusions
        return {n for n in owners if n is not None and n not in exclusions}

    def renew_limits(self, round_: int) -> None:
        """Give all clients their full limits again, since a round cannot end."""
        budgets = self.state.budgets
        waiting = (x for _, way, x in budgets if way == "down" and x.blocked == round_)
        if budgets.deferred == round_ and len(self.list_spent_nodes(round_)) <= sum(
            x.trained != round_ for x in waiting
        ):
            self._raise_without_clients()
        self.state.advice.warn_once(_RENEWED)
        self.state.ledger.by_client.renew_round(round_)
        for _, _, budget in self.state.budgets:
            budget.blocked = -1
            if budget.round == round_:
                budget.spent = 0
