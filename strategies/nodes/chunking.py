"""Grid wrapper that cuts the arrays of deployed messages into small chunks."""

from collections.abc import Iterable

from flwr.app import Message
from flwr.serverapp import Grid

from fl_lowrank.flower.chunks import cut_into_chunks
from fl_lowrank.flower.internals import is_deployed

from .forwarding import ForwardingGrid


def with_small_chunks(grid: Grid) -> Grid:
    """Wrap a deployment's grid in a `ChunkingGrid`; return other grids unchanged."""
    return ChunkingGrid(grid) if is_deployed() else grid


class ChunkingGrid(ForwardingGrid):
    """Sends messages in the chunks that `fl_lowrank.flower.chunks` describes."""

    def push_messages(self, messages: Iterable[Message]) -> Iterable[str]:
        """Send messages in small chunks, and return their IDs."""
        return super().push_messages(cut_into_chunks(messages))

    def send_and_receive(
        self, messages: Iterable[Message], *, timeout: float | None = None
    ) -> Iterable[Message]:
        """Send messages in small chunks, and wait for their replies."""
        return super().send_and_receive(cut_into_chunks(messages), timeout=timeout)
