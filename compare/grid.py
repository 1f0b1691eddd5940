"""A `LoopbackGrid` that seeds each call of a client, and records it."""

from __future__ import annotations

import math
import random
import sys
import time
import zlib
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from threading import current_thread, main_thread
from typing import Any

import numpy as np
import torch
from flwr.app import Context, Message
from flwr.clientapp import ClientApp

from fl_lowrank.flower.internals import Mod
from fl_lowrank.strategies.round_counter import read_round_number
from fl_lowrank.tools.testing import LoopbackGrid
from fl_lowrank.tools.testing.records import Direction
from fl_lowrank.wire.requests import HELLO, REFUSAL_KEY, REQUEST_KEY, Request

from .record import AppError, Call, RunRecord, select_numbers

TOO_FEW_CLIENTS = (
    "the server waits for {} clients, but there are only {}; raise --clients"
)
#: Seconds for which a server may poll for more nodes. A pause counts as one second at
#: most, since the app may be loading its data.
_MAX_WAIT = 10.0
_WEIGHTS = ("num_examples", "num-examples")


@contextmanager
def seed_temporarily(seed: int, *keys: object) -> Iterator[None]:
    """Seed the global generators; restore those of Python, NumPy and PyTorch's CPU."""
    if keys:
        seed = random.Random(repr((seed, *keys))).getrandbits(31)
    numpy_random: Any = np.random  # apps use its legacy generator
    states = random.getstate(), numpy_random.get_state(), torch.get_rng_state()
    random.seed(seed)
    numpy_random.seed(seed)
    has_gpu = torch.cuda.is_available() or torch.backends.mps.is_available()
    (torch if has_gpu else torch.default_generator).manual_seed(seed)  # much faster
    if tensorflow := sys.modules.get("tensorflow"):
        tensorflow.random.set_seed(seed)
    if mlx := sys.modules.get("mlx.core"):
        mlx.random.seed(seed)
    try:
        yield
    finally:
        random.setstate(states[0])
        numpy_random.set_state(states[1])
        torch.set_rng_state(states[2])


class Recorder:
    """Fills a `RunRecord`: counts the rounds, and divides the CPU time into accounts.

    The app's own work has its own account, since its duration often varies by more
    than compression takes.
    """

    def __init__(self) -> None:
        self.record = RunRecord(seconds={"app": 0.0, "mod": 0.0, "server": 0.0})
        self.on_call: Callable[[Call], object] = lambda call: None
        self._round_label: object = None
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
        self._round_label = None

    def add_checksum(self, message: Message) -> None:
        """Add a message's arrays to the checksum, in which their order is ignored."""
        if message.has_error():
            return
        with self.charge("app"):
            for arrays in message.content.array_records.values():
                self.record.checksum += sum(zlib.crc32(x.data) for x in arrays.values())

    def add_call(self, message: Message, client: int, exchange: int) -> Call:
        """Record a request. The first one ends the app's preparations."""
        if not self.record.calls:
            self.switch_account("server")
        metadata = message.metadata
        kind = "registration" if _is_registration(message) else metadata.message_type
        call = Call(self.record.num_rounds, client, kind)
        if kind.startswith("train"):
            label = read_round_number(message) or metadata.group_id
            # The legacy API has an exchange for each client, the other for each round.
            label = label or "fitins.config" in message.content or exchange
            call.round += label != self._round_label
            self._round_label = label
        self.record.calls.append(call)
        return call


class PairedGrid(LoopbackGrid):
    """Gives a client the same random state in every run with the same ``run_seed``.

    ``mod`` is put in front of the app's mods, and ``options`` go to `LoopbackGrid`.
    """

    def __init__(
        self,
        app: ClientApp,
        num_nodes: int,
        mod: Mod | None,
        recorder: Recorder,
        run_seed: int,
        **options: Any,
    ) -> None:
        super().__init__(_OuterApp(self._answer, mod), num_nodes, **options)
        self._app = app
        self._recorder = recorder
        self._run_seed = run_seed
        self._calls: dict[str, Call] = {}
        self._repeats = Counter[tuple[int, int, str]]()
        self._waited = 0.0
        self._last_poll = -math.inf
        self._charged = 0.0

    def get_node_ids(self) -> list[int]:
        """List the nodes in the order of ``Compressed``, so that samples are equal."""
        if current_thread() is main_thread():  # the legacy API polls in the background
            idle = time.monotonic() - time.thread_time()
            self._waited += min(idle - self._last_poll, 1.0)
            self._last_poll = idle
            if self._waited > _MAX_WAIT:
                raise AppError(TOO_FEW_CLIENTS.format("more", len(self.node_ids)))
        return sorted(super().get_node_ids(), key=self._index.__getitem__)

    def _answer(self, message: Message, context: Context) -> Message:
        call = self._calls[message.metadata.message_id]
        key = call.round, call.client, call.kind
        self._repeats[key] += 1
        self._recorder.on_call(call)
        seeded = seed_temporarily(self._run_seed, *key, self._repeats[key])
        with self._recorder.charge("app"), seeded:
            return self._app(message, context)

    def _record(self, direction: Direction, node_id: int, message: Message) -> bytes:
        data = super()._record(direction, node_id, message)
        record = self._recorder.record
        self._waited = 0.0
        if direction == "down":
            call = self._recorder.add_call(message, self._index[node_id], self.exchange)
            call.bytes_down = len(data)
            self._calls[message.metadata.message_id] = call
        else:
            call = self._calls.pop(message.metadata.reply_to_message_id)
            call.bytes_up = len(data)
            call.seconds = record.seconds["mod"] - self._charged
            self._charged = record.seconds["mod"]
            if call.kind != "registration":
                _read_reply(message, call)
        return data


class _OuterApp(ClientApp):
    """Passes messages of all types through an optional mod to one function."""

    def __init__(
        self, answer: Callable[[Message, Context], Message], mod: Mod | None
    ) -> None:
        super().__init__(mods=[mod] if mod else [])
        self.answer = answer
        self.mod = mod

    def __call__(self, message: Message, context: Context) -> Message:
        if self.mod is None:
            return self.answer(message, context)
        return self.mod(message, context, self.answer)


def _is_registration(message: Message) -> bool:
    configs = message.content.config_records.values()
    requests = (config.get(REQUEST_KEY) for config in configs)
    return not message.content.array_records and any(
        isinstance(data, bytes) and Request.unpack(data).purpose == HELLO
        for data in requests
    )


def _read_reply(reply: Message, call: Call) -> None:
    """Copy the metrics or the error of a reply, of either API, to its call."""
    if reply.has_error():
        call.failure = reply.error.reason or f"error {reply.error.code}"
        return
    source = "train" if call.kind.startswith("train") else "evaluate"
    metrics: dict[str, Any] = {}
    for name, config in reply.content.config_records.items():
        if name in ("fitres.metrics", "evaluateres.metrics"):
            metrics |= config
        elif name in ("fitres.status", "evaluateres.status") and config["code"]:
            call.failure = str(config["message"]) or f"status {config['code']!r}"
        elif name == REQUEST_KEY and REFUSAL_KEY in config:
            call.failure = str(config[REFUSAL_KEY])
    for record in reply.content.metric_records.values():
        metrics |= record
    for name in _WEIGHTS:
        if isinstance(weight := metrics.pop(name, None), int | float):
            call.weight = weight
    if not call.failure:
        call.metrics = select_numbers(source, metrics)
