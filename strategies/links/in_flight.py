"""The messages whose replies the server awaits.

A client's error-feedback state changes one update at a time, so a client with an
awaited request gets no second one. ``send_and_receive`` ends its requests when it
returns, but a loop that pushes and pulls never says that it has stopped waiting. A
request is therefore *set aside* when the loop has moved on: it no longer blocks its
client, and its reply can still be decoded until the request expires.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cache
from typing import Any

from flwr.app import ArrayRecord, Message, Metadata

from fl_lowrank.flower.arrays import SentModel
from fl_lowrank.flower.stored_arrays import store_arrays

from ..ledger import Purpose
from ..matching import NO_REQUEST, PendingRequest


@dataclass(eq=False)
class SentMessage:
    """A message that has not been answered.

    Attributes
    ----------
    metadata : Metadata
        The message's own metadata, which get their ID when the message is sent.
    pending : PendingRequest
        What is needed to decode the reply.
    counts_as : str
        The purpose under which the ledger counts the message.
    other_records : Mapping, optional
        All records beside the model, with which the request can be sent a second time.
        None once it has been, and for a message without a request.
    second : Metadata, optional
        The metadata of that second message.
    is_polled : bool
        Whether the loop has asked for the reply.
    read_model : callable, optional
        Returns the model's arrays while the message is set aside.
    """

    metadata: Metadata
    pending: PendingRequest
    counts_as: Purpose
    other_records: Mapping[str, Any] | None = None
    second: Metadata | None = None
    is_polled: bool = False
    read_model: Callable[[], ArrayRecord] | None = None

    @property
    def id(self) -> str:
        """The message ID, as the strategy or loop knows it."""
        return self.metadata.message_id


@dataclass
class InFlight:
    """Tracks the unanswered messages of a run.

    Attributes
    ----------
    awaited : list of SentMessage
        The messages that await a reply, oldest first.
    aside : dict
        The requests that are set aside, by message ID. Their models are on disk.
    is_asynchronous : bool
        Whether the loop keeps waiting for replies after it has pushed newer messages.
    overlaps_evaluation : bool
        Whether each client processes its messages in order, as a SuperNode does. It can
        then be sent a train message while it is still evaluating.
    app_evaluates : bool
        Whether a client has answered an evaluation, which shows that the app has one.
    """

    awaited: list[SentMessage] = field(default_factory=list)
    aside: dict[str, SentMessage] = field(default_factory=dict)
    is_asynchronous: bool = False
    overlaps_evaluation: bool = False
    app_evaluates: bool = False
    # What clients have answered since the last time that no training was awaited.
    _errors: list[Message] = field(default_factory=list)
    _has_update: bool = False

    def can_overlap_evaluation(self) -> bool:
        """Return whether the next round may be sent before the evaluation has finished.

        A client without an evaluate function does not store the evaluated model, which
        the next train message builds on.
        """
        return self.overlaps_evaluation and self.app_evaluates

    def list_pending(self, purpose: Purpose | None = None) -> dict[str, PendingRequest]:
        """Return what is awaited, by message ID: all, or the messages of one task."""
        return {
            sent.id: sent.pending
            for sent in self.awaited
            if purpose in (None, sent.pending.purpose)
        }

    def list_busy_clients(self) -> set[str]:
        """Return the clients with an awaited request that has not expired."""
        now = time.time()
        every = (sent.pending for sent in self.awaited)
        return {p.client for p in every if p.is_open and p.request.deadline > now}

    def list_second_ids(self) -> dict[str, str]:
        """Return the ID of each second message, by the ID of the first."""
        every = (*self.awaited, *self.aside.values())
        return {sent.id: sent.second.message_id for sent in every if sent.second}

    def select_resendable(self, message_ids: Collection[str]) -> list[SentMessage]:
        """Return those of the requests that are open, and have been sent only once."""
        aside = self.aside.keys() & message_ids
        self.restore([id_ for id_ in aside if self.aside[id_].pending.is_open])
        now = time.time()
        return [
            sent
            for sent in self.awaited
            if sent.id in message_ids
            and sent.other_records is not None
            and sent.pending.is_open
            and sent.pending.request.deadline > now
        ]

    def count_training(self) -> int:
        """Return the number of awaited requests to train."""
        every = (sent.pending for sent in self.awaited)
        return sum(1 for p in every if p.is_open and p.purpose == "train")

    def close(self, answered: Collection[str], others: Collection[str]) -> None:
        """End the messages that clients have answered, and some others.

        A client that has answered a message has also finished its earlier ones, whose
        replies may be lost. Only an evaluation can pass a training, in a simulation.
        """
        later = set[tuple[str, Purpose]]()
        passed = []
        for sent in reversed(self.awaited):
            client, purpose = sent.pending.client, sent.pending.purpose
            if sent.id in answered:
                later |= {(client, purpose), (client, "evaluate")}
            elif (client, purpose) in later and sent.pending.is_open:
                passed.append(sent)
        ended = {*answered, *others}
        self.awaited = [sent for sent in self.awaited if sent.id not in ended]
        for id_ in ended:
            self.aside.pop(id_, None)
        self._set_aside([sent for sent in passed if sent.id not in ended])

    def drop_expired(self, clients: Collection[str]) -> None:
        """Forget the expired requests to some clients, and those that are set aside."""
        now = time.time()

        def is_expired(sent: SentMessage) -> bool:
            request = sent.pending.request
            return request is not NO_REQUEST and request.deadline <= now

        self.aside = {i: sent for i, sent in self.aside.items() if not is_expired(sent)}
        self.awaited = [
            sent
            for sent in self.awaited
            if not (sent.pending.client in clients and is_expired(sent))
        ]

    def record_poll(self, message_ids: Iterable[str]) -> None:
        """Record that the loop has asked for some replies."""
        wanted = set(message_ids)
        if not self.is_asynchronous and not wanted.isdisjoint(self.aside):
            self.is_asynchronous = True
            self.restore([i for i, sent in self.aside.items() if sent.pending.is_open])
        for sent in self.awaited:
            if sent.id in wanted:
                sent.is_polled = True

    def set_aside_polled(self) -> bool:
        """Set aside what a synchronous loop has polled in vain; return whether any."""
        polled = [s for s in self.awaited if s.is_polled and s.pending.is_open]
        # The loop may yet prove asynchronous, and its first error may be the only one.
        if len(self._errors) <= len(polled):
            self._errors = []
        self._set_aside(polled)
        return bool(polled)

    def _set_aside(self, messages: Sequence[SentMessage]) -> None:
        @cache  # most messages share their model
        def store(model: SentModel) -> Callable[[], ArrayRecord]:
            return store_arrays(model.arrays, to_disk=True)

        for sent in messages:
            model = sent.pending.sent
            sent.read_model = store(model)
            sent.pending = replace(sent.pending, sent=model.without_arrays())
            self.aside[sent.id] = sent
        self.awaited = [sent for sent in self.awaited if sent.read_model is None]

    def restore(self, message_ids: Iterable[str]) -> None:
        """Await those of the messages again that were set aside."""
        read_once = cache(lambda read: read())
        for id_ in message_ids:
            if sent := self.aside.pop(id_, None):
                model = sent.pending.sent.with_arrays(read_once(sent.read_model))
                sent.pending = replace(sent.pending, sent=model)
                sent.read_model = None
                self.awaited.insert(0, sent)

    def record_training(
        self, errors: Sequence[Message], *, has_update: bool
    ) -> list[Message]:
        """Record training replies; return all errors once an exchange has only errors.

        A loop that pulls gets the replies of one exchange in several parts.
        """
        if has_update:
            self._has_update = True
        self._errors += errors
        if self._has_update or self.is_asynchronous:
            self._errors = []
        if self.count_training() > 0:
            return []
        failures = self._errors
        self._errors = []
        self._has_update = False
        return failures
