"""What a grid can do, and what its wrappers know about its nodes and messages."""

import time
from collections.abc import Iterable
from typing import Any

from flwr.serverapp import Grid

from fl_lowrank.flower.internals import is_http_grid_method


class GridWrapper(Grid):
    """A wrapper of a grid, with the calls that only wrappers have."""

    def __init__(self, grid: Grid) -> None:
        self._grid = grid

    def __getattr__(self, name: str) -> Any:
        """Return an attribute that only the wrapped grid has."""
        if name == "_grid" or name.startswith("__"):
            raise AttributeError(name)
        return getattr(self._grid, name)

    def prefetch_replies(self, message_ids: Iterable[str]) -> None:
        """Have `NonBlockingGrid` download replies; other wrappers see them later."""
        if isinstance(self._grid, GridWrapper):
            self._grid.prefetch_replies(message_ids)

    def give_up(self, message_ids: Iterable[str]) -> None:
        """Notify the inner wrappers that these replies are no longer awaited."""
        if isinstance(self._grid, GridWrapper):
            self._grid.give_up(message_ids)

    def list_second_ids(self) -> dict[str, str]:
        """Return the new ID of each message that was sent again, by its first ID."""
        return list_second_ids(self._grid)

    def is_uploading(self, message_id: str) -> bool:
        """Return whether the upload of a message's reply has begun, but not ended."""
        return is_uploading(self._grid, message_id)

    def has_mod(self, node_id: int) -> bool:
        """Return whether the node is known to run `CompressionMod`."""
        return has_mod(self._grid, node_id)


def unwrap_grid(grid: Grid) -> Grid:
    """Return the grid inside this library's wrappers."""
    while isinstance(grid, GridWrapper):
        grid = grid._grid
    return grid


def needs_liveness_polling(grid: Grid) -> bool:
    """Return whether the grid is ``HttpGrid``, which does not report dead nodes."""
    return is_http_grid_method(unwrap_grid(grid), "send_and_receive")


def can_poll(grid: Grid) -> bool:
    """Return whether a grid is Flower's own, whose waiting is only a loop of pulls."""
    method = getattr(unwrap_grid(grid), "send_and_receive", None)
    return getattr(method, "__module__", "").startswith("flwr.")


def can_pull(grid: Grid) -> bool:
    """Return whether a grid has more than ``send_and_receive``; a test's may not."""
    return hasattr(unwrap_grid(grid), "pull_messages")


def read_clock(grid: Grid) -> float:
    """Return the Unix time by which messages expire; test grids have their own."""
    return float(getattr(grid, "unix_time", time.time)())


def list_second_ids(grid: Grid) -> dict[str, str]:
    """Return the new ID of each message that a wrapper sent again, by its first ID."""
    return grid.list_second_ids() if isinstance(grid, GridWrapper) else {}


def has_mod(grid: Grid, node_id: int) -> bool:
    """Return whether a wrapper knows that the node runs `CompressionMod`."""
    return isinstance(grid, GridWrapper) and grid.has_mod(node_id)


def is_uploading(grid: Grid, message_id: str) -> bool:
    """Return whether a wrapper has seen the upload of a reply begin, but not end."""
    return isinstance(grid, GridWrapper) and grid.is_uploading(message_id)
