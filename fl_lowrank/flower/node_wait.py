"""Finds the call in which one of Flower's strategies waits for enough nodes.

``sample_nodes`` compares one list of nodes with its minimum, and samples from the same
list. A grid that leaves nodes out of the sample, but counts them for the minimum, has
to tell that call so. Without the call, the grid treats the strategy like any other.
"""

from dataclasses import dataclass
from types import FrameType

from .internals import calling_frames
from .polling_loop import LOOP_MODULE

_MINIMUM, _SIZE = "min_available_nodes", "sample_size"


@dataclass(frozen=True)
class NodeWait:
    """One call of Flower's ``sample_nodes``."""

    _frame: FrameType

    @property
    def minimum(self) -> int:
        """The number of nodes for which the call waits."""
        return int(self._frame.f_locals[_MINIMUM])

    def settle_for(self, count: int) -> None:
        """End the wait with so many nodes, and sample at most all of them."""
        values = self._frame.f_locals
        values[_MINIMUM] = values[_SIZE] = min(values[_SIZE], count)


def find_node_wait() -> NodeWait | None:
    """Return the call of ``sample_nodes`` in this thread, if there is one."""
    for frame in calling_frames():
        is_flowers = frame.f_globals.get("__name__") == LOOP_MODULE
        if is_flowers and frame.f_code.co_name == "sample_nodes":
            return NodeWait(frame) if {_MINIMUM, _SIZE} <= {*frame.f_locals} else None
    return None


def list_sampling_strategies() -> list[object]:
    """Return the objects whose ``configure_train`` is running in this thread."""
    frames = (f for f in calling_frames() if f.f_code.co_name == "configure_train")
    return [frame.f_locals.get("self") for frame in frames]
