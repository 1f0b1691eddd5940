"""Calls an app's clients, with compression and a paired random state."""

import time
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial

from flwr.app import Context, Message
from flwr.clientapp import ClientApp

from fl_lowrank.flower.internals import ClientAppCallable, Mod

from ..record import Call
from .recorder import Recorder
from .seeds import restore_entropy, seed_temporarily

#: Answers the message of a call, in this process or in another one.
type Clients = Callable[[Call, Message, Context], Message]


class PairedClients:
    """Gives a client the same random state in every run with the same ``seed``.

    ``mod`` is put in front of the app's mods. A client that has a process to itself
    needs no seed for each call.
    """

    def __init__(
        self,
        app: ClientAppCallable,
        mod: Mod | None,
        recorder: Recorder,
        seed: int | None,
    ) -> None:
        self._app = app
        self._mod = mod
        self._recorder = recorder
        self._seed = seed
        self._repeats = Counter[tuple[int, int, str]]()

    def __call__(self, call: Call, message: Message, context: Context) -> Message:
        """Answer a message, and record in the call how long the app has taken."""
        return _OuterApp(partial(self._call_app, call), self._mod)(message, context)

    def _call_app(self, call: Call, message: Message, context: Context) -> Message:
        # Counted behind the mod, so that a refused request does not change the seed.
        is_added = is_added_by_mod(message, call.kind)
        if not is_added:
            self._repeats[call.key] += 1
        with self._recorder.charge("app"), ExitStack() as stack:
            if is_added:
                stack.enter_context(restore_entropy())
            if self._seed is not None:
                keys = *call.key, self._repeats[call.key]
                stack.enter_context(seed_temporarily(self._seed, *keys))
            begin = time.monotonic()
            reply = self._app(message, context)
            call.duration = time.monotonic() - begin
        return reply


def is_added_by_mod(message: Message, received_type: str) -> bool:
    """Return whether the mod asks for parameters while it serves another message."""
    message_type = message.metadata.message_type
    return message_type == "get_parameters" and message_type != received_type


class _OuterApp(ClientApp):
    """Passes messages of all types through an optional mod to one function."""

    def __init__(self, answer: ClientAppCallable, mod: Mod | None) -> None:
        super().__init__(mods=[mod] if mod else [])
        self.answer = answer
        self.mod = mod

    def __call__(self, message: Message, context: Context) -> Message:
        if self.mod is None:
            return self.answer(message, context)
        return self.mod(message, context, self.answer)
