"""Where `fl_lowrank.compare` changes and observes the clients of an unchanged app."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

from fl_lowrank.flower.internals import Mod


@dataclass(frozen=True)
class ClientOverrides:
    """Applies to all mods. The defaults change nothing.

    Attributes
    ----------
    checks_deadlines : bool
        Whether a request is rejected after its deadline.
    wrap_mod : callable
        Takes a `CompressionMod` and the function with which the mod answers a message.
        Returns the function to call instead. The mod's class imports this module, so
        the annotation cannot name it.
    on_update : callable
        Observes each update that a client has compressed. Takes the client's Context,
        the request, the update without its residual and its decay, and the reply.
    """

    checks_deadlines: bool = True
    wrap_mod: Callable[[Any, Mod], Mod] = lambda mod, answer: answer
    on_update: Callable[..., None] = lambda context, request, update, reply: None


#: Not a context variable, since Flower and the app start threads of their own.
active = ClientOverrides()


@contextmanager
def activate(overrides: ClientOverrides) -> Iterator[None]:
    """Apply the overrides in the whole process until the context ends."""
    global active
    previous, active = active, overrides
    try:
        yield
    finally:
        active = previous
