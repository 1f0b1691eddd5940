"""The server's protocol state, and the requests that it attaches to messages."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass, field, replace
from logging import INFO, WARNING
from typing import TYPE_CHECKING, Any

from flwr.app import ArrayRecord, ConfigRecord, Message, RecordDict

from fl_lowrank.compat.model_interpolation import interpolate_to_client_model
from fl_lowrank.compat.specs import strip_ahead_setting
from fl_lowrank.compressors import plugins
from fl_lowrank.defaults import (
    VARIATES_UPLINK,
)
from fl_lowrank.downlink.precision import REFACTORED_NMSE, Observations, exceeds_error
from fl_lowrank.downlink.server import Downlink
from fl_lowrank.feedback import Feedback
from fl_lowrank.feedback_state.per_client import PerClientFeedbackState
from fl_lowrank.feedback_state.server import REQUEST_TEMPLATE, ServerFeedbackState
from fl_lowrank.feedback_state.update_statistics import NormLimit
from fl_lowrank.flower.arrays import Model, SentModel, record_of_views
from fl_lowrank.flower.internals import log, make_message
from fl_lowrank.model.codec import ModelCodec
from fl_lowrank.model.known_masks import KnownMasks
from fl_lowrank.model.step_controller import StepController
from fl_lowrank.parsing.scheduled import parse_scheduled
from fl_lowrank.plan.causes import Cause
from fl_lowrank.plan.costs import ArrayCost, list_uncompressed
from fl_lowrank.plan.facts import Patterns
from fl_lowrank.plan.rules import Reason
from fl_lowrank.rng import stream
from fl_lowrank.wire import protocol_versions
from fl_lowrank.wire.refusals import Refusal, read_refusal
from fl_lowrank.wire.requests import (
    EVALUATE,
    REQUEST_KEY,
    TRAIN,
    Request,
)

from ..advice import Advice
from ..aggregation.clipping import ClippingBound
from ..ledger import Direction, Ledger, MessageContext, Purpose
from ..matching import NO_REQUEST, PendingRequest, read_refusal_reason
from ..nodes.client_names import resolve_client_names
from ..nodes.registry import ClientRegistry
from ..recovery import Recovery
from ..value_sizes import measure_content
from . import downlink
from .in_flight import InFlight, SentMessage
from .model_cache import ClientModelCache
from .rate_control import RateController
from .refactoring import RefactoringDetector
from .uplink import Uplink
from .variates import sends_new_variates
from .widening import compute_ratio_factor

if TYPE_CHECKING:
    from ..moments import MomentAverage, Moments

#: The compressor of lossless updates.
_LOSSLESS = "identity()"
_NEWEST_REQUEST = replace(REQUEST_TEMPLATE, protocol_version=protocol_versions.NEWEST)
_NO_MODEL = SentModel({})
_NUM_ROUND_SEEDS = 1 << 32
_RESENT = "%s: sending %s its request again (%s)"
_REMOVED = "%s: removed %s from the feedback state"


@dataclass
class RunState:
    """The server's protocol state in one run.

    `attach_requests` attaches requests to outgoing messages, and `Inbox` processes the
    replies.

    Attributes
    ----------
    feedback : Feedback
        The error-feedback method.
    uplink : Uplink, optional
        The uplink settings. None leaves all messages unchanged.
    limit : NormLimit
        Rejects updates with an implausible norm.
    clipping : ClippingBound
        The norm to which clients clip their updates, if they do.
    seed : int
        The seed of the clients' random numbers.
    timeout : float
        Seconds after which a request expires.
    scale_key : str
        The key of the clients' learning rate in a message's config.
    advice : Advice
        Logs warnings about the settings.
    registry : ClientRegistry
        The client keys of the nodes.
    feedback_state : ServerFeedbackState
        The server side of error feedback; set when the initial model is known.
    ledger : Ledger
        Counts the bytes of all messages.
    downlink : Downlink or ClientModelCache, optional
        Compresses or omits the models that are sent. None sends them unchanged.
    moments : Moments, optional
        The settings for exchanging the clients' optimizer moments.
    moment_average : MomentAverage, optional
        Averages these moments.
    rate_controller : RateController
        Adjusts the `Waterfill` quantization step that the clients share.
    last_nonzero_lr : float
        The last nonzero learning rate, by which updates are divided.
    linear : bool
        Whether the strategy needs only the weighted mean of the replies, provided that
        all clients receive the same model.
    averages_statistics : bool
        Whether running statistics are averaged directly, bypassing the server
        optimizer. False for runs that an older release started.
    recovery : Recovery
        Decides when updates and models must be sent losslessly.
    evict_after : int, optional
        Rounds without an accepted update after which a client is evicted.
    refactoring : RefactoringDetector
        Tells whether the server factors its model again in every round.
    narrow_arrays, ratio_factor
        `list_narrow_arrays` of the first model, and `compute_ratio_factor` of the last.
    known_masks : KnownMasks
        The masks that clients need not send again.
    has_variates : bool
        Whether the messages have shown control variates.
    is_private : bool
        Whether the strategy provides differential privacy. No quantization step may
        then depend on single updates, since other clients learn it.
    is_averaged : bool
        Whether Flower's own strategy averages the individual replies; see `Request`.
    in_flight : InFlight
        The messages that await a reply.
    num_nodes : int
        The number of connected nodes; the downlink plans for those not sampled.
    """

    feedback: Feedback
    uplink: Uplink | None
    limit: NormLimit
    seed: int
    timeout: float
    scale_key: str
    advice: Advice = field(default_factory=Advice)
    registry: ClientRegistry = field(default_factory=ClientRegistry)
    feedback_state: ServerFeedbackState = field(init=False, repr=False)
    ledger: Ledger = field(default_factory=Ledger)
    downlink: Downlink | ClientModelCache | None = None
    moments: Moments | None = None
    moment_average: MomentAverage | None = field(init=False, default=None)
    rate_controller: RateController = field(default_factory=RateController)
    last_nonzero_lr: float = 1.0
    linear: bool = False
    averages_statistics: bool = True
    recovery: Recovery = field(default_factory=Recovery)
    evict_after: int | None = None
    clipping: ClippingBound = field(default_factory=ClippingBound)
    is_averaged: bool = False
    known_masks: KnownMasks = field(default_factory=KnownMasks)
    narrow_arrays: Sequence[str] = ()
    ratio_factor: float = 1.0
    has_variates: bool = False
    is_private: bool = False
    refactoring: RefactoringDetector = field(default_factory=RefactoringDetector)
    in_flight: InFlight = field(default_factory=InFlight)
    num_nodes: int = 0

    def log_summary(self) -> None:
        """Log the run's traffic, unless there was none since the last summary."""
        if self.ledger.totals:
            self.advice.log_summary(self.ledger)

    def state_dict(self) -> dict[str, Any]:
        """Return the state for a checkpoint, except that of the downlink."""
        self._average_moments()
        return {
            "feedback": str(self.feedback_state.feedback),
            "book": self.feedback_state.state_dict(),
            "ledger": self.ledger.plain(),
            "averages": self.averages_statistics,
            "narrow": list(self.narrow_arrays),
            "variates": self.has_variates,
            "refactoring": self.refactoring.state_dict(),
            "recovery": self.recovery.state_dict(self._list_exact()),
            "masks": self.known_masks.state_dict(),
            "moments": None
            if self.moment_average is None
            else self.moment_average.state_dict(),
            "step": self.rate_controller.step.state_dict(),
            "step_numel": self.rate_controller.max_numel,
            "nodes": self.registry.state_json(),
            "clipping": self.clipping.bounds,
        }

    def _list_exact(self) -> list[str]:
        return [*self.uplink.exact] if self.uplink else []

    def _average_moments(self) -> None:
        if self.moment_average is not None and not self.in_flight.awaited:
            self.moment_average.average(self.ledger)  # the round has ended

    def mean_moments(self) -> ArrayRecord:
        """Return the latest mean of the clients' optimizer moments, by parameter."""
        self._average_moments()
        means = {} if self.moment_average is None else self.moment_average.tensors
        return record_of_views({name: x.numpy() for name, x in means.items()})

    def begin(self, plain: Mapping[str, Any]) -> None:
        """Start the run, once ``feedback_state`` and ``downlink`` are set.

        ``plain`` is the state in the checkpoint, or empty for a new run. The moments
        start from scratch if the checkpoint has none.
        """
        self.registry.asks_initial = self.downlink is not None
        if self.moments is not None:
            from ..moments import MomentAverage

            limit = self.limit.factor
            self.moment_average = MomentAverage(
                self.advice, self.moments, limit, self.seed
            )
            # One run ID for both, because clients store their state by run.
            self.moment_average.feedback_state.run_id = self.feedback_state.run_id
        if not plain:
            return
        self.ledger = Ledger.resumed(plain["ledger"])
        self.registry.load_state_json(plain["nodes"])
        self.averages_statistics = plain["averages"]
        self.clipping.bounds = list(plain["clipping"])
        self.rate_controller.step = StepController.from_state_dict(plain["step"])
        self.rate_controller.max_numel = plain["step_numel"]
        self.narrow_arrays = plain["narrow"]
        self.has_variates = plain["variates"]
        self.refactoring = RefactoringDetector.from_state_dict(plain["refactoring"])
        self.known_masks = KnownMasks.from_state_dict(plain["masks"])
        if plain["recovery"] is not None:
            self.recovery.load_state_dict(
                self.advice.who, plain["recovery"], self._list_exact()
            )
        if self.moment_average is not None and plain["moments"] is not None:
            self.moment_average.load_state_dict(plain["moments"])

    def attach_requests(
        self,
        messages: Sequence[Message],
        purpose: Purpose,
        round_: int,
        number: int = 0,
        *,
        reads_replies: bool = False,
        bypass: Reason | Cause | None = None,
        counts_as: Purpose | None = None,
    ) -> list[PendingRequest]:
        """Attach a request to each message, and record which replies are awaited.

        A client's error-feedback state belongs to one model and changes one update at a
        time. A client therefore exchanges uncompressed models if it is sent several
        messages at once, has yet to answer an earlier one, or has not registered yet.

        Parameters
        ----------
        messages : sequence of Message
            Messages with the same purpose. They get their IDs when they are sent.
        purpose : str
            ``"train"`` or ``"evaluate"``.
        round_ : int
            The round number.
        number : int
            The number of rounds that have produced the models.
        reads_replies : bool
            Whether the caller reads the arrays of evaluation replies.
        bypass : Reason or Cause, optional
            Why the messages must stay unchanged; their bytes are then only counted.
        counts_as : str, optional
            The purpose under which the ledger counts the messages, if not ``purpose``.
        """
        bypass = Reason.OFF if self.uplink is None else bypass
        compresses = bool(messages) and bypass is None
        if compresses:
            self._add_implied_patterns(messages)
        asked = self._describe_messages(messages, purpose, round_)
        costs: Mapping[str, Sequence[ArrayCost]] = {}
        if compresses:
            trains = purpose == "train"
            asked = self._select_compressible(messages, asked, trains=trains)
            pairs = zip(messages, asked, strict=True)
            single = {a.client: message for message, a in pairs if not a.bypass}
            by_client = {a.client: a for a in asked if not a.bypass}
            self._tighten_links(asked[0].sent)
            self._overtake_requests(single)
            if single and isinstance(self.downlink, Downlink):
                self.downlink.begin(max(number, 0), single, trains=trains)
            costs = self._send_models(single, by_client)
            asked = self._attach_to_selected(
                messages, asked, single, reads_replies=reads_replies
            )
        else:
            asked = [replace(pending, bypass=bypass) for pending in asked]
        for message, pending in zip(messages, asked, strict=True):
            sent = SentMessage(message.metadata, pending, counts_as or purpose)
            counted = replace(pending, purpose=sent.counts_as)
            self.ledger.note(message, "down", counted, pending.sent.num_bytes)
            if pending.request is NO_REQUEST:
                assert pending.bypass is not None
                plain = list_uncompressed(pending.sent.sizes, pending.bypass)
                self.ledger.add_arrays("down", plain)
                # The reply needs no model, and a loop may never pull it.
                sent.pending = replace(pending, sent=_NO_MODEL)
            else:
                self.ledger.add_arrays("down", costs[pending.client])
                sent.other_records = _copy_other_records(message, pending.sent)
            self.in_flight.awaited.append(sent)
        return asked

    def rebuild_refused(
        self, replies: Sequence[Message]
    ) -> list[tuple[SentMessage, RecordDict]]:
        """Return the requests to send again, oldest first, each with its new content.

        These are the open requests that were sent once, and whose replies all say that
        the client's reference is missing or different.
        """
        refusals = dict[str, Refusal]()
        answered = set[str]()
        for reply in replies:
            refusal = read_refusal(read_refusal_reason(reply) or "")
            if refusal is Refusal.MISSING or refusal is Refusal.DIFFERENT:
                refusals[reply.metadata.reply_to_message_id] = refusal
            else:
                answered.add(reply.metadata.reply_to_message_id)
        refused = refusals.keys() - answered
        if not refused:
            return []
        return [
            (sent, self._rebuild_content(sent, refusals[sent.id]))
            for sent in self.in_flight.select_resendable(refused)
        ]

    def _rebuild_content(self, sent: SentMessage, refusal: Refusal) -> RecordDict:
        """Return a message's content with a model that needs no reference."""
        pending = sent.pending
        client = pending.client
        log(INFO, _RESENT, self.advice.who, client, refusal)
        self.record_refusal(client, refusal)
        content = RecordDict({**pending.sent.build_records()})
        message = make_message(metadata=sent.metadata, content=content)
        costs: Sequence[ArrayCost] = list_uncompressed(pending.sent.sizes, Reason.OFF)
        if isinstance(self.downlink, Downlink):
            costs = self._send_models({client: message}, {client: pending})[client]
        message.content.update(sent.other_records or {})
        sent.other_records = None
        # Plain Flower sends the model once, so the uncompressed size counts once.
        self.ledger.note(message, "down", replace(pending, purpose=sent.counts_as), 0)
        self.ledger.add_arrays("down", [cost._replace(dense_bytes=0) for cost in costs])
        return message.content

    def record_refusal(self, client: str, refusal: Refusal) -> bool:
        """Record that a client has no model; return whether a new message can help."""
        link = self.downlink
        helps = link is not None and link.record_refusal(client, refusal)
        if isinstance(link, Downlink) and link.keeps_losing_state(client):
            self.advice.warn_of_lost_state(client)
        return helps

    def record_connected(self, nodes: Collection[int]) -> None:
        """Record which nodes are connected, and free what departed clients held."""
        self.num_nodes = len(nodes)
        if isinstance(self.downlink, Downlink):
            # Sorted, since node IDs differ between runs.
            connected = sorted(map(self.registry.client_key, nodes))
            self._forget_clients(self.downlink.record_connected(connected))

    def _forget_clients(self, clients: Collection[str]) -> None:
        for client in clients:
            self.known_masks.forget(client)
        if isinstance(self.downlink, Downlink):
            self.downlink.forget_clients(clients)

    def _overtake_requests(self, clients: Collection[str]) -> None:
        """Before new requests, keep the replies decodable that these clients owe."""
        for sent in self.in_flight.aside.values():
            pending = sent.pending
            if pending.client not in clients or pending.is_overtaken:
                continue
            copy = None
            if isinstance(self.feedback_state, PerClientFeedbackState):
                applied = pending.request.applied
                copy = self.feedback_state.keep_client_copy(pending.client, applied)
            sent.pending = replace(pending, is_overtaken=True, client_copy=copy)

    def count_other_message(
        self, message: Message, direction: Direction, round_: int | None = None
    ) -> None:
        """Count a message that no request accounts for, such as a query.

        By default the message counts for the round of the last message.
        """
        if message.has_content() and message.content.array_records:
            if round_ is None:
                round_ = self.ledger.entries[-1].round if self.ledger.entries else 0
            metadata = message.metadata
            node = metadata.src_node_id if direction == "up" else metadata.dst_node_id
            model = Model(dict(message.content.array_records.items()))
            context = MessageContext(self.registry.client_key(node), round_, "evaluate")
            self.ledger.note(message, direction, context, model.num_bytes)
            costs = list_uncompressed(model.sizes, Reason.OTHER_MESSAGE)
            self.ledger.add_arrays(direction, costs)
        elif message.has_content():
            self.ledger.note_values(direction, measure_content(message.content))

    def _add_implied_patterns(self, messages: Iterable[Message]) -> None:
        """Extend ``exact`` for statistics and appended arrays, whenever they appear."""
        assert self.uplink is not None
        records = {id(r): r for m in messages for r in m.content.array_records.values()}
        for record in records.values():
            self.uplink = self.uplink.add_implied_patterns(record)
        if self.downlink is not None:
            self.downlink.exact = self.uplink.exact

    def _tighten_links(self, model: Model) -> None:
        """Raise the precision for control variates, refactoring and reshaping."""
        self.refactoring.observe(model.views)
        self.has_variates = self.has_variates or sends_new_variates(model)
        if self.has_variates and self.uplink and self.uplink.is_default:
            self.uplink = replace(self.uplink, codec=parse_scheduled(VARIATES_UPLINK))
            self.advice.explain_variates()
        self.ratio_factor = compute_ratio_factor(model.layout, self.narrow_arrays)
        if isinstance(self.downlink, Downlink):
            _, dense = self.ledger.count_traffic("up")
            share = self.ledger.count_bytes(Reason.RESHAPED) / max(dense, 1)
            observed = Observations(
                self.has_variates, self.refactoring.is_found, share, self.ratio_factor
            )
            self.downlink.requirements = replace(
                self.downlink.requirements, observed=observed
            )

    def _attach_to_selected(
        self,
        messages: Sequence[Message],
        asked: Sequence[PendingRequest],
        single: Mapping[str, Message],
        *,
        reads_replies: bool,
    ) -> list[PendingRequest]:
        """Attach requests to the ``single`` messages, and return what is awaited."""
        uplink = self.uplink
        first = asked[0]
        assert uplink is not None
        trains = first.purpose == "train"
        given = None
        if trains and isinstance(self.downlink, Downlink) and self.downlink.slopes:
            given = interpolate_to_client_model(self.downlink, first.sent)
        has_several = any(
            pending.bypass is Reason.SEVERAL_MESSAGES for pending in asked
        )
        differ = trains and (has_several or len({id(a.sent) for a in asked}) > 1)
        individually = differ or not self.linear
        common = replace(
            _NEWEST_REQUEST,
            weight_key=uplink.weight_key,
            personal=uplink.personal,
            needs_individual_update=individually,
            is_averaged=self.is_averaged,
            takes_slices=trains
            and individually
            and not (self.is_averaged or self.feedback_state.feedback.has_share),
        )
        if self.moment_average is not None and trains:
            due = replace(common, deadline=time.time() + self.timeout)
            by_client = {pending.client: pending for pending in asked}
            self.moment_average.attach_requests(single, by_client, due, self.ledger)
        # Requests come last: deadlines start here, and compression can be slow.
        requests = self._build_requests(
            single,
            [read_learning_rate(m, self.scale_key) for m in messages if trains],
            first.round,
            replace(common, metrics_only=uplink.metrics_only and not reads_replies),
        )
        for pending in filter(self._allows_bit_limit, asked):
            requests[pending.client] = uplink.add_bit_limit(
                requests[pending.client], pending.round, pending.sent.layout
            )
        for client, request in requests.items():
            _attach_request(single[client], request)
        fallback = self.recovery.cause if self.recovery.uncompressed else None
        lossless = Reason.OFF if uplink.is_lossless else fallback
        tightened = None
        if self.refactoring.is_found and exceeds_error(uplink.codec, REFACTORED_NMSE):
            tightened = Reason.REFACTORED
        elif self.has_variates and uplink.is_default:
            tightened = Reason.VARIATES
        return [
            replace(
                pending,
                sent=given or pending.sent,
                request=requests.get(pending.client, NO_REQUEST),
                needs_individual_update=individually,
                bypass=pending.bypass or lossless,
                known_masks=self.known_masks.by_client.get(pending.client, {}),
                tightened=tightened,
            )
            for pending in asked
        ]

    def _allows_bit_limit(self, pending: PendingRequest) -> bool:
        """Return whether a client's update may leave more of itself in its residual."""
        return (
            pending.purpose == "train"
            and not pending.bypass
            and pending.capabilities.supports(protocol_versions.RESENDS)
            and not self.feedback_state.feedback.has_share
            and not self.refactoring.is_found
        )

    def _send_models(
        self,
        messages: Mapping[str, Message],
        asked: Mapping[str, PendingRequest],
    ) -> Mapping[str, Sequence[ArrayCost]]:
        """Compress the models in the messages, and return the costs of their arrays."""
        link = self.downlink
        if isinstance(link, Downlink):
            costs = downlink.compress_messages(
                link,
                messages,
                asked,
                self.num_nodes,
                savings=self.ledger.count_savings("down"),
                fallback=self.recovery.cause if self.recovery.fallback else None,
            )
            if link.misses_replays:
                self.advice.suggest_replays()
            codec = link.create_current_codec()
            for own in costs.values() if codec.size_limit else ():
                self.advice.warn_of_exceeded_limit("down", codec, own)
            return costs
        cached = set() if link is None else link.send(messages, asked, self.num_nodes)
        return {
            client: [
                cost._replace(size_bytes=0) if client in cached else cost
                for cost in list_uncompressed(pending.sent.sizes, Reason.OFF)
            ]
            for client, pending in asked.items()
        }

    def _select_compressible(
        self,
        messages: Iterable[Message],
        asked: Sequence[PendingRequest],
        *,
        trains: bool,
    ) -> list[PendingRequest]:
        """Return ``asked``, with a reason for each message that gets no request."""
        counts = Counter(pending.client for pending in asked)
        self.in_flight.drop_expired(counts)
        busy = self.in_flight.list_busy_clients() & counts.keys()
        if not (self.in_flight.overlaps_evaluation and trains):
            counts.update(busy)
        elif self.downlink is not None:
            for client in busy:  # it will have the evaluated model
                self.downlink.record_reply(client)
        silent = self.registry.pending_nodes()
        selected = []
        for message, pending in zip(messages, asked, strict=True):
            can_read = pending.capabilities.supports(protocol_versions.PLANS)
            reason: Reason | Cause | None = None
            if message.metadata.dst_node_id in silent:
                reason = Cause.NOT_REGISTERED
            elif not can_read and pending.sent.has_opaque_arrays:
                reason = Cause.OLD_CLIENT
            elif counts[pending.client] > 1:
                reason = Reason.SEVERAL_MESSAGES
            selected.append(replace(pending, bypass=reason) if reason else pending)
        return selected

    def _describe_messages(
        self, messages: Iterable[Message], purpose: Purpose, round_: int
    ) -> list[PendingRequest]:
        """Record the recipient and the model of each message."""
        patterns = Patterns() if self.uplink is None else self.uplink.patterns
        if purpose != "train":
            patterns = replace(patterns, exact=("*",))
        models: dict[tuple[int, ...], SentModel] = {}  # most strategies have one
        asked = []
        for message in messages:
            records = dict(message.content.array_records.items())
            same = tuple(map(id, records.values()))
            if same not in models:
                models[same] = SentModel(records, patterns)
            node = message.metadata.dst_node_id
            client = self.registry.client_key(node)
            capabilities = self.registry.capabilities(node)
            asked.append(
                PendingRequest(
                    client, round_, purpose, models[same], capabilities=capabilities
                )
            )
        return asked

    def _build_requests(
        self,
        messages: Mapping[str, Message],
        rates: Sequence[float],
        round_: int,
        common: Request,
    ) -> dict[str, Request]:
        """Return the request for each client, by client key.

        Parameters
        ----------
        messages : Mapping
            The messages, by client key.
        rates : sequence of float
            The learning rates of all train messages; empty for an evaluation. If all
            are 0, the requests keep the last nonzero rate.
        round_ : int
            The round number.
        common : Request
            The fields that all requests share.
        """
        uplink = self.uplink
        feedback_state = self.feedback_state
        trains = bool(rates)
        assert uplink is not None
        self.last_nonzero_lr = next(filter(None, rates), self.last_nonzero_lr)
        zero_step = trains and not any(rates)
        codec = (
            _LOSSLESS
            if trains and self.recovery.uncompressed
            else uplink.codec.at(round_)
        )
        if self.refactoring.is_found and uplink.has_error_target:
            codec = str(ModelCodec(codec).with_error_limit(REFACTORED_NMSE))
            self.advice.explain_refactoring()
        if self.ratio_factor < 1.0 and uplink.has_shared_step:
            codec = str(ModelCodec(codec).with_scaled_ratios(self.ratio_factor))
        step_options = dict[str, Any]()
        if trains and uplink.has_shared_step and not zero_step:
            step_options = self.rate_controller.request_options(
                round_, ModelCodec(codec)
            )
            error = self.ledger.error(max(self.ledger.errors, default=0))
            self.advice.warn_of_small_budget(ModelCodec(codec), error)
        round_request = replace(
            common,
            purpose=TRAIN if trains else EVALUATE,
            zero_step=zero_step,
            learning_rate=self.last_nonzero_lr,
            codec=codec,
            plugins=plugins.needs(codec),
            exact=uplink.exact,
            compresses_statistics=uplink.names_statistics,
            default_nmse=uplink.get_default_nmse(round_) if trains else 0.0,
            **step_options,
        )
        requests = dict[str, Request]()
        for client, message in messages.items():
            request = feedback_state.open_request(client, round_request)
            if self.recovery.exact_model:
                request = replace(
                    request, feedback=strip_ahead_setting(request.feedback)
                )
            if trains:
                weight = feedback_state.client_weight(
                    client, individually=common.needs_individual_update
                )
                masks = " ".join(self.known_masks.by_client.get(client, ()))
                request = replace(request, weight=weight, known_masks=masks)
            # An aggregated feedback state needs the same scale for all clients.
            if trains and not feedback_state.feedback.has_share:
                rate = read_learning_rate(message, self.scale_key)
                request = replace(request, learning_rate=rate or self.last_nonzero_lr)
            if trains and client.startswith("node-"):  # node IDs are random
                seed = 1 + stream(self.seed, "", round_, 0).key % _NUM_ROUND_SEEDS
                request = replace(request, round_seed=seed)
            requests[client] = replace(
                request,
                seed=stream(self.seed, client, round_, request.request_id[1]).key,
                deadline=time.time() + self.timeout,
            )
        return requests

    def evict(self, asked: str | Iterable[object]) -> None:
        """Remove clients from the feedback state; they restart from a zero state.

        Raises
        ------
        SettingError
            If a client has never participated in the run.
        """
        known = self.feedback_state.clients.keys() | self.ledger.clients
        clients = resolve_client_names(asked, known)
        for client in clients:
            log(WARNING, _REMOVED, self.advice.who, client)
        self.feedback_state.evict(clients)
        self._forget_clients(clients)
        if self.moment_average is not None:
            self.moment_average.feedback_state.evict(clients)

    def evict_inactive(self, round_: int) -> None:
        """Evict the clients without an accepted update in ``evict_after`` rounds."""
        if self.evict_after is not None and self.feedback_state.feedback.has_share:
            self.evict(self.feedback_state.inactive_since(round_ - self.evict_after))


def _copy_other_records(message: Message, model: Model) -> dict[str, Any]:
    """Return a copy of the records beside the model, which the app may yet change."""
    of_model = {record.key for record in model.records}
    return deepcopy({k: r for k, r in message.content.items() if k not in of_model})


def _attach_request(message: Message, request: Request) -> None:
    """Add a request to a message, which then expires at the request's deadline.

    Flower shares one content among the messages of a round, so the message gets a copy.
    The request goes into an existing ConfigRecord if there is one, because some mods
    reject a second record.
    """
    content = RecordDict(dict(message.content.items()))
    key = next(iter(message.content.config_records), REQUEST_KEY)
    config = dict(message.content.config_records.get(key, {}))
    content[key] = ConfigRecord(config | {REQUEST_KEY: request.pack()})
    message.content = content
    message.metadata.ttl = request.deadline - message.metadata.created_at


def read_learning_rate(message: Message, key: str) -> float:
    """Return the learning rate in a message's config, or 1 if there is none."""
    for record in message.content.config_records.values():
        value = record.get(key)
        if isinstance(value, int | float) and 0.0 <= value < float("inf"):
            return float(value)
    return 1.0
