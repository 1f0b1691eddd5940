"""`Recorder`: reads rounds, metrics and CPU times from a running app."""

import math
import re
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any

from flwr.app import Message

from fl_lowrank.legacy.masked import STAGE_RECORD
from fl_lowrank.wire.requests import HELLO, REFUSAL_KEY, REQUEST_KEY, Request

from ..record import Call, RunRecord, select_numbers
from .model_watch import Fingerprint, ModelWatch, list_arrays, take_fingerprints

_WEIGHTS = ("num_examples", "num-examples")
#: The ConfigRecords of fl-lowrank and of Flower's legacy API that hold no metrics.
_PROTOCOL_RECORD = re.compile(
    rf"{REQUEST_KEY}.*|{STAGE_RECORD}|get(parameters|properties)res\..*"
    r"|(fit|evaluate)res\.status"
)


class Recorder:
    """Fills a `RunRecord`: counts the rounds, and divides the CPU time into accounts.

    The app's own work has its own account, since its duration often varies by more
    than compression takes.

    Attributes
    ----------
    is_compressed : bool
        Whether the run has compression, so that a deployment would coalesce messages.
    has_ended : bool
        Whether a strategy or federation has finished, and nothing was sent since.
    last_round : float
        The round after which the app is ended, as by ``sys.exit()``.
    """

    def __init__(self, *, is_compressed: bool = False) -> None:
        self.is_compressed = is_compressed
        self.has_ended = False
        self.last_round = math.inf
        self.record = RunRecord(seconds={"app": 0.0, "mod": 0.0, "server": 0.0})
        self.on_status: Callable[[str], object] = lambda status: None
        self._first_attempts: dict[int, Call] = {}
        self._round_label: object = None
        self._model = ModelWatch()
        self._account = "app"
        self._since = time.process_time()

    def switch_account(self, account: str) -> str:
        """Charge the CPU time to an account from now on; return the previous one."""
        now = time.process_time()
        previous = self._account
        self.record.seconds[previous] += now - self._since
        self._account = account
        self._since = now
        return previous

    @contextmanager
    def charge(self, account: str) -> Iterator[None]:
        """Charge the CPU time of a block or function to an account."""
        previous = self.switch_account(account)
        try:
            yield
        finally:
            self.switch_account(previous)

    def end_round(self) -> None:
        """Let the next training message begin a round, whichever number it has."""
        if self.record.num_rounds >= self.last_round:
            raise SystemExit  # which no app mistakes for a client's failure
        self._round_label = None
        self._first_attempts.clear()

    def add_request_arrays(self, request: Message, call: Call) -> None:
        """Note the arrays of a request."""
        is_aggregated = call.round > 1 or not call.kind.startswith("train")
        self._model.add_model(self._add_checksum(request), is_aggregated=is_aggregated)

    def add_reply_arrays(self, reply: Message, call: Call) -> None:
        """Note the arrays of a reply."""
        arrays = self._add_checksum(reply)
        if call.kind.startswith("train"):
            self._model.add_training_reply(arrays)

    def add_evaluated_model(self, arrays: Iterable[bytes]) -> None:
        """Note a model that the server evaluates, since it may never send that one."""
        self._model.add_model(take_fingerprints(arrays), is_aggregated=True)

    def finish(self) -> None:
        """Complete the record."""
        self.switch_account("app")
        if not self.is_compressed:
            self.record.is_model_constant = self._model.is_constant

    def _add_checksum(self, message: Message) -> list[Fingerprint]:
        """Add a message's arrays to the checksum, in which their order is ignored."""
        with self.charge("app"):
            arrays = take_fingerprints(list_arrays(message))
        self.record.checksum += sum(checksum for _, checksum in arrays)
        return arrays

    def add_call(self, message: Message, client: int, exchange: int) -> Call:
        """Record a request. The first one ends the app's preparations."""
        if not self.record.calls:
            self.switch_account("server")
        self.has_ended = False
        metadata = message.metadata
        kind = "registration" if _is_registration(message) else metadata.message_type
        call = Call(self.record.num_rounds, client, kind)
        if kind.startswith("train") and not self._is_sent_again(message, client):
            label = _read_round_label(message)
            # The legacy API has an exchange for each client, the other for each round.
            label = label or "fitins.config" in message.content or exchange
            if label != self._round_label:
                self.end_round()
                call.round += 1
            self._round_label = label
            self._first_attempts[client] = call
        self.record.calls.append(call)
        return call

    def _is_sent_again(self, message: Message, client: int) -> bool:
        """Return whether a request without a round number repeats a refused one."""
        first = self._first_attempts.pop(client, None)
        return first is not None and first.is_refused and not _read_round_label(message)


def _read_round_label(message: Message) -> object:
    """Return the round that a message names in its config or group; perhaps ``""``."""
    configs = message.content.config_records.values()
    numbers = (config.get("server-round") for config in configs)
    return next(filter(None, numbers), message.metadata.group_id)


def _is_registration(message: Message) -> bool:
    configs = message.content.config_records.values()
    requests = (config.get(REQUEST_KEY) for config in configs)
    return not message.content.array_records and any(
        isinstance(data, bytes) and Request.unpack(data).purpose == HELLO
        for data in requests
    )


def read_reply(reply: Message, call: Call) -> None:
    """Copy the metrics or the error of a reply, of either API, to its call."""
    if reply.has_error():
        call.failure = reply.error.reason or f"error {reply.error.code}"
        return
    source = "train" if call.kind.startswith("train") else "evaluate"
    metrics: dict[str, Any] = {}
    for name, config in reply.content.config_records.items():
        if name in ("fitres.status", "evaluateres.status") and config["code"]:
            call.failure = str(config["message"]) or f"status {config['code']!r}"
        elif name == REQUEST_KEY and REFUSAL_KEY in config:
            call.failure = str(config[REFUSAL_KEY])
        elif not _PROTOCOL_RECORD.fullmatch(name):
            metrics |= config
    for record in reply.content.metric_records.values():
        metrics |= record
    for name in _WEIGHTS:
        if isinstance(weight := metrics.pop(name, None), int | float):
            call.weight = weight
    if not call.failure:
        call.metrics = select_numbers(source, metrics)
