"""Keeps each message within what its client's byte limits leave of the round.

A client cuts its own updates, and `LimitedRoute` cuts the deltas of the model. What
remains too large is not sent. If no later message could fit either, the client is no
longer sampled.
"""

from dataclasses import dataclass, replace
from logging import INFO

from flwr.app import ArrayRecord, Message

from fl_lowrank.flower.coalescing import NPY_HEADER_BYTES
from fl_lowrank.flower.internals import count_array_bytes
from fl_lowrank.limits import (
    MIN_LIMIT,
    STARVING_SHARE,
    Excess,
    describe_excess,
    read_excess,
)
from fl_lowrank.model.codec import ModelCodec
from fl_lowrank.plan.causes import Cause
from fl_lowrank.plan.rules import Reason
from fl_lowrank.wire.requests import MOMENTS_KEY, Request

from ..incoming.matching import NO_REQUEST, PendingRequest
from ..ledger import Direction, Entry, MessageContext
from .allowance import Allowance
from .limited_downlink import MAX_LAG
from .run_state import RunState
from .starving import warn_of_starving

#: The bytes of a masked integer: at the full width, and in Flower's own reply.
_MASKED_BYTES, _PLAIN_MASKED_BYTES = 4, 8
#: These keep single messages from being compressed, and later ones may fit.
_PASSING = Reason.SEVERAL_MESSAGES, Cause.NOT_REGISTERED, Cause.BEFORE_RUN
#: The default error targets relax during so many rounds.
_FIRST_ROUNDS = 20
#: A client that was sampled to evaluate in so many rounds in a row will be again.
_MIN_STREAK = 3

_BARRED = "{} is no longer sampled: {}"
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
        return Allowance(limit, self._count_spent(about, "down"), may_cut, is_regular)

    def add_limits(self, request: Request, pending: PendingRequest) -> Request:
        """Tell a limited client what its upload limit leaves for the reply."""
        if not pending.capabilities.has_limits:
            return request
        recovery = self.state.recovery
        return replace(
            request,
            knows_limits=True,
            spent_bytes=self._count_spent(pending, "up"),
            is_exempt=recovery.uncompressed and recovery.cause is Cause.CLIENTS_FAILED,
        )

    def check_message(
        self, message: Message, pending: PendingRequest, allowance: Allowance | None
    ) -> str | None:
        """Return why a message must not be sent, and log that; None if it may be."""
        if not pending.capabilities.has_limits:
            return None
        allowance = allowance or self.grant(pending)
        if pending.purpose == "evaluate":
            self.state.budgets.get(pending.client, "down").record_evaluation(
                pending.round
            )
        if size := self._bound_upload(pending):
            return self._refuse(message, pending, "up", size)
        if allowance is None or allowance.is_exempt:
            return None
        if allowance.lag > MAX_LAG:
            text = _LAGGING
            if pending.purpose == "train":
                text = _NO_DELTA
                self.state.budgets.get(pending.client, "down").blocked = pending.round
            reason = text.format(pending.client)
            self.state.advice.warn_once(_NOT_SENT, reason, kind=text)
            return reason
        size = count_array_bytes(message)
        if allowance.needed:  # which covers only the model
            moments = message.content.array_records.get(MOMENTS_KEY, ArrayRecord())
            size = allowance.needed + sum(len(x.data) for x in moments.values())
        if allowance.needed or size > allowance.room:
            return self._refuse(message, pending, "down", size + allowance.envelope)
        if allowance.usual:
            is_starved = allowance.limit < STARVING_SHARE * allowance.usual
            self.record_cut(pending, "down", is_starved=is_starved)
        return None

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
        self, message: Message, pending: PendingRequest, direction: Direction, size: int
    ) -> str:
        """Explain an excess, and bar the client if its later messages have it too."""
        limit = self.state.budgets.get(pending.client, direction).limit
        if pending.purpose == "train":
            self.state.budgets.get(pending.client, direction).blocked = pending.round
        if size <= limit:
            return self._warn_of_excess(pending, direction, size, _SPENT)
        cause = self._find_cause(pending)
        if pending.bypass in _PASSING:
            return self._warn_of_excess(pending, direction, size, cause)
        text = describe_excess(direction, limit, size, cause)
        reason = _BARRED.format(pending.client, text)
        self.state.registry.bar(message.metadata.dst_node_id, reason)
        return reason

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

    def record_message(self, entry: Entry, allowance: Allowance | None) -> None:
        """Exempt a message that has been counted, or charge its envelope too."""
        if allowance is None:
            return
        if entry.size_bytes > allowance.room:  # only a whole model was allowed to
            self._exempt(entry)
        else:
            self.state.budgets.get(entry.client, "down").spent += allowance.envelope

    def record_reply(self, pending: PendingRequest, entry: Entry) -> None:
        """Exempt a reply in a fallback, or to ``get_parameters``."""
        is_whole = pending.request.is_exempt or pending.bypass is Reason.OTHER_MESSAGE
        if is_whole and 0 < pending.capabilities.upload_limit < entry.size_bytes:
            self._exempt(entry)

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
        if trains:
            self.state.budgets.get(pending.client, "up").blocked = pending.round
        if kind is Excess.UNKNOWN and state.registrar.asks:
            state.registry.distrust_registrations(node)
        elif kind in (Excess.INVALID, Excess.UNKNOWN) or (
            kind is Excess.TOO_LOW and trains and pending.bypass not in _PASSING
        ):
            state.registry.bar(node, _BARRED.format(pending.client, text))
        else:
            state.advice.warn_once(_REFUSED, pending.client, text, kind=kind)

    def record_cut(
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
        return {node for node in owners if node is not None}

    def renew_limits(self, round_: int) -> None:
        """Give all clients their full limits again, since a round cannot end."""
        self.state.advice.warn_once(_RENEWED)
        self.state.ledger.by_client.renew_round(round_)
        for _, _, budget in self.state.budgets:
            budget.blocked = -1
            if budget.round == round_:
                budget.spent = 0
