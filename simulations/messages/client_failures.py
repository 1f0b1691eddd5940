"""End a simulated run as soon as a client raises an exception.

In a deployment, clients fail for reasons of their own, and the run goes on. In a
simulation, an exception is a bug or a lack of memory, and the result would depend on
which clients it has hit.
"""

import re
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any

from flwr.app import Context, Message

from fl_lowrank.errors import CompressionError
from fl_lowrank.flower.internals import ClientAppCallable, ErrorCode
from fl_lowrank.strategies.incoming.matching import refusal_to_error
from fl_lowrank.strategies.nodes.forwarding import ForwardingGrid

from ..common.devices import OUT_OF_MEMORY, is_out_of_memory
from ..errors import SimulationError, strip_colours

#: The other codes stand for lost messages and for the faults that a test grid injects.
_EXCEPTION_CODES = (
    ErrorCode.CLIENT_APP_RAISED_EXCEPTION,
    ErrorCode.LOAD_CLIENT_APP_EXCEPTION,
    ErrorCode.UNKNOWN,  # Ray's worker has died
)
_RAISED = "the ClientApp raised"
#: Flower's reason for an exception: ``<class 'TYPE'>:<'TEXT'>``.
_REASON = re.compile(r"<class '(?:\w+\.)*(.*?)'>:<'(.*)'>", re.DOTALL)
#: In Ray's text, these words stand between the traceback and the exception's message.
_RAY_MESSAGE = "occurred. Message: "


class ClientError(SimulationError):
    """A simulated client has raised an exception, or its process has died."""


@contextmanager
def label_exceptions() -> Iterator[None]:
    """Rewrite a client's exception so that the server recognizes its text.

    Only the text reaches the server, and `CompressionMod` sends an exception of the
    gradient function as a refusal, like an update that is not finite.
    """
    try:
        yield
    except CompressionError:
        raise  # the mod turns this into a refusal
    except Exception as error:
        if is_out_of_memory(error):
            raise SimulationError(f"the ClientApp {OUT_OF_MEMORY}") from error
        raise SimulationError(f"{_RAISED} {type(error).__name__}: {error}") from error


def label_exceptions_mod(
    message: Message, context: Context, call_next: ClientAppCallable
) -> Message:
    """Apply `label_exceptions` to the ClientApp's functions."""
    with label_exceptions():
        return call_next(message, context)


class FailFastGrid(ForwardingGrid):
    """Raises `ClientError` for a client's exception, before a strategy sees the reply.

    The round is not aggregated, so the checkpoint holds the last complete round.
    """

    def pull_messages(self, *args: Any, **kwargs: Any) -> Iterable[Message]:
        """Return the replies that have arrived."""
        return list(map(_check_reply, super().pull_messages(*args, **kwargs)))

    def send_and_receive(
        self, messages: Iterable[Message], *, timeout: float | None = None
    ) -> Iterable[Message]:
        """Send messages, and return their replies."""
        replies = super().send_and_receive(messages, timeout=timeout)
        return list(map(_check_reply, replies))


def _check_reply(reply: Message) -> Message:
    failed = refusal_to_error(reply)
    if not failed.has_error():
        return reply
    reason = strip_colours(str(failed.error.reason))
    if OUT_OF_MEMORY in reason:
        raise ClientError(
            f"a client {OUT_OF_MEMORY}: reserve a larger share of a GPU for each "
            "client with client-resources-num-gpus, or lower batch-size."
        )
    if failed.error.code in _EXCEPTION_CODES or _RAISED in reason:
        raise ClientError(f"a client raised {_describe_exception(reason)}")
    return reply


def _describe_exception(reason: str) -> str:
    """Return the type and the first line of the exception in an error reply."""
    if found := _REASON.fullmatch(reason):
        reason = f"{found[1]}: {found[2].rpartition(_RAY_MESSAGE)[2]}"
    return reason.rpartition(_RAISED)[2].strip().partition("\n")[0]
