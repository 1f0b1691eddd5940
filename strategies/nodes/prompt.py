"""The grid of loops in which nobody waits, and no reply holds another."""

from __future__ import annotations

import time
from collections.abc import Iterable
from typing import Any

from flwr.app import Message
from flwr.serverapp import Grid

from fl_lowrank.flower.arriving import ArrivingReply, find_replies
from fl_lowrank.flower.internals import is_http_grid_method

from .waiting import ForwardingGrid

#: Seconds in which a small reply arrives whole, and between two looks at it meanwhile.
_MOMENT, _LOOK = 1.0, 0.1


def prompt(grid: Grid) -> Grid:
    """Wrap a grid whose ``pull_messages`` waits until replies have arrived whole.

    Flower's for deployments does so, and `TimedGrid`, which imitates it.
    """
    blocks = is_http_grid_method(grid, "pull_messages") or hasattr(grid, "pull_whole")
    return PromptGrid(grid) if blocks else grid


class PromptGrid(ForwardingGrid):
    """Gives each reply when it has arrived, whatever else is still arriving."""

    def __init__(self, grid: Grid) -> None:
        super().__init__(grid)
        self._arriving: dict[str, ArrivingReply] = {}  # by the id of the request

    def pull_messages(
        self, message_ids: Iterable[str] | None = None, **others: Any
    ) -> Iterable[Message]:
        """Give the replies that have arrived whole."""
        # From 1.43 on the argument has another name, and may be left out.
        given = next(iter(others.values()), message_ids)
        requests = () if given is None else (list(given),)
        if hasattr(self._grid, "pull_whole"):
            return list(self._grid.pull_whole(*requests))
        # Flower has forgotten requests whose replies it has found.
        asked = [[i for i in ids if i not in self._arriving] for ids in requests]
        found, replies = find_replies(self._grid, *asked) if asked != [[]] else ([], [])
        # From 1.43 on a reply is listed until its receipt is confirmed.
        begun = [reply for reply in found if reply.request not in self._arriving]
        self._arriving |= {reply.request: reply for reply in begun}
        wanted = {*self._arriving}.intersection(*requests)
        until = time.monotonic() + _MOMENT
        while True:
            replies += self._whole(wanted)
            small = any(reply.request in self._arriving for reply in begun)
            if not small or time.monotonic() > until:
                return replies
            time.sleep(_LOOK)

    def _whole(self, requests: Iterable[str]) -> list[Message]:
        """Take the replies to requests that have arrived whole."""
        replies = list[Message]()
        for request in [i for i in requests if i in self._arriving]:
            if pulled := self._arriving[request].pull():
                del self._arriving[request]
                replies += pulled
        return replies

    def give_up(self, message_ids: Iterable[str]) -> None:
        """Forget replies for which nobody waits any more."""
        for id_ in message_ids:
            self._arriving.pop(id_, None)
