"""Finds the call in which one of Flower's strategies waits for enough nodes.

``sample_nodes`` compares one list of nodes with its minimum, and samples from the same
list. A grid that leaves nodes out of the sample, but counts them for the minimum, has
to tell that call so. Without the call, the grid treats the strategy like any other.

Lowering the strategy's ``min_*`` attributes would not do. The call has read them before
its wait, during which nodes register and are excluded, and apps also call it directly.
"""

from collections.abc import MutableMapping, Sequence
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any

from flwr.serverapp import Grid

from .internals import calling_frames, find_call
from .private_names import SAMPLE_NODES

_GRID, _MINIMUM, _SIZE = "grid", "min_available_nodes", "sample_size"
#: What our grid must list while `NodeWait.count_visible` calls it.
trial_nodes = ContextVar[Sequence[int] | None]("trial_nodes", default=None)


@dataclass(frozen=True)
class NodeWait:
    """One call of Flower's ``sample_nodes``, or of `list_enough_nodes`."""

    _locals: MutableMapping[str, Any]

    @property
    def minimum(self) -> int:
        """The number of nodes for which the call waits."""
        return int(self._locals[_MINIMUM])

    def count_visible(self, nodes: Sequence[int]) -> int:
        """Return how many nodes the call would see, if our grid listed these.

        The app may have put a grid in between that leaves some out.
        """
        with trial_nodes.set(nodes):
            return len(list(self._locals[_GRID].get_node_ids()))

    def settle_for(self, count: int) -> None:
        """End the wait with so many nodes, and sample at most all of them."""
        values = self._locals
        values[_MINIMUM] = values[_SIZE] = min(values[_SIZE], count)


_own_wait = ContextVar[NodeWait | None]("own_wait", default=None)


def list_enough_nodes(grid: Grid, minimum: int) -> tuple[list[int], bool]:
    """Return a grid's nodes, and whether they would end a wait for a minimum."""
    wait = NodeWait({_GRID: grid, _MINIMUM: minimum, _SIZE: minimum})
    with _own_wait.set(wait):
        nodes = list(grid.get_node_ids())
    return nodes, len(nodes) >= wait.minimum


def find_node_wait() -> NodeWait | None:
    """Return the call that waits for nodes in this thread, if there is one."""
    if (wait := _own_wait.get()) is not None:
        return wait
    frame = find_call(SAMPLE_NODES)
    if frame is None or SAMPLE_NODES.list_missing(frame.f_code):
        return None
    return NodeWait(frame.f_locals)


def list_callers(method: str) -> list[object]:
    """Return the objects whose method of this name is running in this thread.

    Privacy depends on the result, so it does not rely on the name of any local.
    """
    return [
        frame.f_locals.get(frame.f_code.co_varnames[0])
        for frame in calling_frames()
        if frame.f_code.co_name == method and frame.f_code.co_argcount
    ]
