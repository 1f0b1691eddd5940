"""The state of one training, and its requests to clients."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from logging import WARNING
from typing import Any

from flwr.app import ArrayRecord, ConfigRecord, Message, Metadata, RecordDict

from fl_lowrank import plugins
from fl_lowrank.downlink.leader import Downlink
from fl_lowrank.feedback import Feedback
from fl_lowrank.flower.arrays import SentModel, record_of_views
from fl_lowrank.flower.internals import log
from fl_lowrank.memory.server import UNADDRESSED, Memories
from fl_lowrank.memory.usual import NormLimit
from fl_lowrank.model.codec import ModelCodec
from fl_lowrank.moments.settings import Moments
from fl_lowrank.older.absolute_step import resumed_step
from fl_lowrank.older.given_models import towards_given
from fl_lowrank.rng import stream
from fl_lowrank.wire import levels
from fl_lowrank.wire.older_texts import without_ahead
from fl_lowrank.wire.requests import (
    EVALUATE,
    REQUEST_KEY,
    TRAIN,
    Request,
)

from ..advice import Advice
from ..ledger import Ledger, Purpose
from ..matching import NO_REQUEST, Asked
from ..moments import MomentAverage
from ..nodes.client_names import named_clients
from ..nodes.registry import ClientRegistry
from ..recovery import Recovery
from . import downlink
from .kept_models import KeptModels
from .steering import Steering
from .uplink import Uplink

#: Most seconds after which a reply is of no use.
LONGEST = 86_400.0
#: Compressor of updates that lose nothing.
_WHOLE = "identity()"
_OF_THIS_RELEASE = UNADDRESSED.reading(levels.NEWEST)
_NO_MODEL = SentModel({})
_REMOVED = "%s: removed %s from the feedback state"


@dataclass
class Exchange:
    """The state of one training, and its one way to the clients.

    `ask` attaches requests to messages; `Inbox` is the way back.

    Attributes
    ----------
    feedback : Feedback
        The feedback around the clients' compressors.
    uplink : Uplink, optional
        Settings of the uplink; without them messages stay unchanged.
    limit : NormLimit
        Refuses updates whose norm cannot be true.
    seed : int
        Seed of the clients' random numbers.
    timeout : float
        Seconds after which a reply is of no use.
    scale_key : str
        Key of the local learning rate in the messages' config.
    advice : Advice
        What the log tells the user of the settings, in the strategy's name.
    registry : ClientRegistry
        Client keys of the nodes.
    memories : Memories
        The server's side of the clients' memories, from the first model on.
    ledger : Ledger
        Counts the bytes of all messages.
    downlink : Downlink or KeptModels, optional
        Sends models in fewer bytes; None sends them unchanged.
    moments : Moments, optional
        How moments of the clients' optimizers are exchanged.
    means : MomentAverage, optional
        Averages these moments.
    steering : Steering
        Steers the step of `Waterfill` that clients share.
    unit : float
        The last learning rate that was not 0, by which updates are divided.
    linear : bool
        Whether the strategy uses only the weighted mean of replies, if all have one
        model.
    averages : bool
        Whether statistics are averaged past the server's optimizer. Trainings that
        began with an older release go on without that.
    num_behind : int
        Number of clients that could not follow the last models, and will get whole
        ones.
    recovery : Recovery
        Says when updates and models must be sent without loss.
    evict_after : int, optional
        Rounds without an applied turn after which a client's memory is given up.
    in_turn : bool
        Whether clients do one thing after the other, as deployed ones do. Then they may
        be asked to train while they evaluate.
    evaluates : bool
        Whether a client has answered an evaluation, so that the app can.
    under_way : list of (metadata, request)
        Messages without a reply so far. They get their ids when they are sent. Loops
        may never fetch some replies, so only requests hold the model that was sent.
    """

    feedback: Feedback
    uplink: Uplink | None
    limit: NormLimit
    seed: int
    timeout: float
    scale_key: str
    advice: Advice = field(default_factory=Advice)
    registry: ClientRegistry = field(default_factory=ClientRegistry)
    memories: Memories = field(init=False, repr=False)
    ledger: Ledger = field(default_factory=Ledger)
    downlink: Downlink | KeptModels | None = None
    moments: Moments | None = None
    means: MomentAverage | None = field(init=False, default=None)
    steering: Steering = field(default_factory=Steering)
    unit: float = 1.0
    linear: bool = False
    averages: bool = True
    num_behind: int = 0
    recovery: Recovery = field(default_factory=Recovery)
    evict_after: int | None = None
    in_turn: bool = False
    evaluates: bool = False
    under_way: list[tuple[Metadata, Asked]] = field(default_factory=list)

    def can_overlap(self) -> bool:
        """Whether clients can be asked to train before they have evaluated a model.

        Who cannot evaluate does not keep that model either, and training needs it.
        """
        return self.in_turn and self.evaluates

    def plain(self) -> dict[str, Any]:
        """Give the state that must survive a restart, as it stands in checkpoints."""
        leader = self.downlink if isinstance(self.downlink, Downlink) else None
        self._average_moments()
        return {
            "feedback": str(self.memories.feedback),
            "book": self.memories.plain(),
            "ledger": self.ledger.plain(),
            "averages": self.averages,
            "downlink": None if leader is None else leader.plain(),
            "moments": None if self.means is None else self.means.plain(),
            "step": self.steering.step.plain(),
            "nodes": self.registry.plain(),
        }

    def _average_moments(self) -> None:
        if self.means is not None and not self.under_way:
            self.means.average(self.ledger)  # the round has ended

    def mean_moments(self) -> ArrayRecord:
        """Give the last mean moments of the clients' optimizers, by parameter."""
        self._average_moments()
        means = {} if self.means is None else self.means.tensors
        return record_of_views({name: x.numpy() for name, x in means.items()})

    def begin(self, plain: Mapping[str, Any]) -> None:
        """Begin with the memories and the downlink that are set.

        A training that is resumed gets what `plain` gave; others get nothing. A
        downlink or moments begin anew if the training had none.
        """
        self.registry.asks_initial = self.downlink is not None
        if self.moments is not None:
            limit = self.limit.factor
            self.means = MomentAverage(self.advice, self.moments, limit, self.seed)
            # Clients keep files of a few trainings.
            self.means.memories.fid = self.memories.fid
        if not plain:
            return
        self.ledger = Ledger.resumed(plain["ledger"])
        self.registry.resume(plain.get("nodes", "[]"))
        self.averages = plain.get("averages", False)
        self.steering.step = resumed_step(plain.get("step"))
        if isinstance(self.downlink, Downlink) and plain.get("downlink") is not None:
            self.downlink.resume(plain["downlink"])
        if self.means is not None and plain.get("moments") is not None:
            self.means.resume(plain["moments"])

    def ask(
        self,
        messages: Sequence[Message],
        purpose: Purpose,
        round_: int,
        arrays: ArrayRecord | None = None,
        num_nodes: int = 0,
        number: int = 0,
        *,
        reads_replies: bool = False,
        compresses: bool = True,
    ) -> list[Asked]:
        """Add requests for the clients' mods to messages, and note who was asked what.

        A client's memory belongs to one model, and changes one turn after another. So a
        client that gets several messages, or has yet to answer one, gets and returns
        whole models; also one that has yet to say whose memory is its own.

        Parameters
        ----------
        messages : sequence of Message
            Messages of one purpose; they get their ids when they are sent.
        purpose : str
            Task of the clients, such as training.
        round_ : int
            Number of the round.
        arrays : ArrayRecord, optional
            The last model, if the strategy was given one.
        num_nodes : int
            Number of all nodes, asked or not, by which a downlink plans.
        number : int
            Number of the model, which grows with each new one.
        reads_replies : bool
            Whether arrays of replies are read though they are no updates.
        compresses : bool
            False leaves the messages unchanged, and only counts their bytes.
        """
        asked, trains = self._asked(messages, purpose, round_), purpose == "train"
        if self.uplink is not None and messages and compresses:
            single, has_several = self._single(messages, asked, trains=trains)
            differ = trains and (has_several or len({id(a.sent) for a in asked}) > 1)
            singly = differ or not self.linear
            by_client = {about.client: about for about in asked}
            given = self._send_models(single, by_client, arrays, num_nodes, number)
            of_all = replace(
                _OF_THIS_RELEASE,
                weight_key=self.uplink.weight_key,
                personal=self.uplink.personal,
                unweighed=singly,
            )
            if self.means is not None and trains:
                due = replace(of_all, deadline=time.time() + self.timeout)
                self.means.ask(single, by_client, due, self.ledger)
            # Last, since deadlines count from here, and compressing may take minutes.
            metrics_only = self.uplink.metrics_only and not reads_replies
            requests = self._requests(
                single,
                [learning_rate_in(m, self.scale_key) for m in messages if trains],
                round_,
                replace(of_all, metrics_only=metrics_only),
            )
            for client, request in requests.items():
                _attach(single[client], request)
            asked = [
                replace(
                    about,
                    sent=given or about.sent,
                    request=requests.get(about.client, NO_REQUEST),
                    singly=singly,
                )
                for about in asked
            ]
        for message, about in zip(messages, asked, strict=True):
            self.ledger.note(message, "down", about, about.sent.num_bytes)
            if about.request is NO_REQUEST:
                about = replace(about, sent=_NO_MODEL)
            self.under_way.append((message.metadata, about))
        return asked

    def _send_models(
        self,
        messages: Mapping[str, Message],
        asked: Mapping[str, Asked],
        arrays: ArrayRecord | None,
        num_nodes: int,
        number: int,
    ) -> SentModel | None:
        """Replace the models in messages by what the downlink makes of them.

        Gives the model to which updates are added, if that is not the one in the
        messages: see `older.given_models`.
        """
        link, first = self.downlink, next(iter(asked.values()))
        if isinstance(link, KeptModels) and arrays is not None:
            link.send(messages, arrays, num_nodes)
        elif isinstance(link, Downlink):
            about = number, num_nodes, self.advice
            whole = bool(self.recovery.fallback)
            downlink.send(link, messages, asked, *about, whole=whole)
            if link.slopes and first.purpose == "train":
                return towards_given(link, first.sent)
        return None

    def _single(
        self, messages: Iterable[Message], asked: Sequence[Asked], *, trains: bool
    ) -> tuple[dict[str, Message], bool]:
        """Give the messages whose models may be compressed, by client.

        The second value says whether a client is sent several at once.
        """
        now, clients = time.time(), {about.client for about in asked}
        self.under_way = [  # but for requests that nobody can answer any more
            pair
            for pair in self.under_way
            if pair[1].client not in clients
            or pair[1].request is NO_REQUEST
            or pair[1].request.deadline > now
        ]
        waiting = [a.client for _, a in self.under_way if a.request.deadline > now]
        if self.in_turn and trains:
            if self.downlink is not None:  # by then they hold the evaluated model
                for client in clients.intersection(waiting):
                    self.downlink.heard(client)
            waiting = []
        counts = Counter(waiting + [about.client for about in asked])
        single, silent = dict[str, Message](), self.registry.silent()
        for message, about in zip(messages, asked, strict=True):
            if counts[about.client] == 1 and message.metadata.dst_node_id not in silent:
                single[about.client] = message
        several = next((a.client for a in asked if counts[a.client] > 1), None)
        if several is not None:
            self.advice.of_several_models(several)
        return single, several is not None

    def _asked(
        self, messages: Iterable[Message], purpose: Purpose, round_: int
    ) -> list[Asked]:
        """Note which model each client is sent."""
        patterns, personal = tuple[str, ...](), tuple[str, ...]()
        if self.uplink is not None:
            patterns = self.uplink.exact if purpose == "train" else ("*",)
            personal = self.uplink.personal
        models: dict[tuple[int, ...], SentModel] = {}  # most strategies have one
        asked = []
        for message in messages:
            records = dict(message.content.array_records.items())
            same = tuple(map(id, records.values()))
            if same not in models:
                models[same] = SentModel(records, patterns, personal)
            node = message.metadata.dst_node_id
            client, reads = self.registry.key(node), self.registry.reads(node)
            asked.append(Asked(client, round_, purpose, models[same], reads=reads))
        return asked

    def _requests(
        self,
        messages: Mapping[str, Message],
        rates: Sequence[float],
        round_: int,
        of_all: Request,
    ) -> dict[str, Request]:
        """Write the requests to clients, by client.

        Parameters
        ----------
        messages : Mapping
            Messages by client.
        rates : sequence of float
            Learning rates of all who train; without any, models are to be evaluated. If
            all are 0, clients that do not know such rounds get the last other one.
        round_ : int
            Number of the round.
        of_all : Request
            What holds for all arrays of all clients.
        """
        uplink, memories, trains = self.uplink, self.memories, bool(rates)
        assert uplink is not None
        self.unit = next(filter(None, rates), self.unit)
        zero_step = trains and not any(rates)
        codec = _WHOLE if trains and self.recovery.whole else uplink.codec.at(round_)
        step_options = dict[str, Any]()
        if trains and uplink.has_step and not zero_step:
            step_options = self.steering.options(round_, ModelCodec(codec))
            error = self.ledger.error(max(self.ledger.errors, default=0))
            self.advice.of_loss(ModelCodec(codec), error)
        of_round = replace(
            of_all,
            purpose=TRAIN if trains else EVALUATE,
            zero_step=zero_step,
            scale=self.unit,
            codec=codec,
            plugins=plugins.needs(codec),
            exact=uplink.exact,
            rules=uplink.names_statistics,
            **step_options,
        )
        requests = dict[str, Request]()
        for client, message in messages.items():
            request = memories.open(client, of_round)
            if self.recovery.exact_model:
                request = replace(request, feedback=without_ahead(request.feedback))
            if trains:
                weight = memories.weight(client, singly=of_all.unweighed)
                request = replace(request, weight=weight)
            if trains and not memories.feedback.has_share:  # which is in one unit
                rate = learning_rate_in(message, self.scale_key)
                request = replace(request, scale=rate or self.unit)
            requests[client] = replace(
                request,
                draws=stream(self.seed, client, round_, request.ticket[1]).key,
                deadline=time.time() + self.timeout,
            )
        return requests

    def evict(self, asked: str | Iterable[object]) -> None:
        """Take clients out of the memories; they start from zero when they come back.

        Raises
        ------
        SettingError
            If the training has never met one of them.
        """
        known = self.memories.clients.keys() | self.ledger.clients
        clients = named_clients(asked, known)
        for client in clients:
            log(WARNING, _REMOVED, self.advice.who, client)
        self.memories.evict(clients)
        if self.means is not None:
            self.means.memories.evict(clients)

    def evict_silent(self, round_: int) -> None:
        """Take out clients that have had no applied turn for long, after a round."""
        if self.evict_after is not None and self.memories.feedback.has_share:
            self.evict(self.memories.silent_since(round_ - self.evict_after))


def _attach(message: Message, request: Request) -> None:
    """Put a request into a message, which then ends with its deadline.

    Flower shares one content among all messages of a round, so the message gets one of
    its own. The request goes into the only ConfigRecord if there is one, since some
    mods refuse a second.
    """
    content = RecordDict(dict(message.content.items()))
    key = next(iter(message.content.config_records), REQUEST_KEY)
    config = dict(message.content.config_records.get(key, {}))
    content[key] = ConfigRecord(config | {REQUEST_KEY: request.pack()})
    message.content = content
    message.metadata.ttl = request.deadline - message.metadata.created_at


def learning_rate_in(message: Message, key: str) -> float:
    """Read the local learning rate in a message's config; 1 if there is none."""
    for record in message.content.config_records.values():
        value = record.get(key)
        if isinstance(value, int | float) and 0.0 <= value < float("inf"):
            return float(value)
    return 1.0
