"""The nodes of a generated app, several of which may report one client's key."""

import shutil
from collections.abc import Callable
from copy import deepcopy
from pathlib import Path

from flwr.app import Context

from tests.generated.app import NODE_CHANGES, App, Mishap
from tests.generated.behaviors import select_initial_arrays
from tests.generated.record import Node


class Fleet:
    """Replaces nodes as the app's mishaps say; see `NODE_CHANGES`.

    Attributes
    ----------
    nodes : list of Node
        The first node of each client, and then all that will ever connect.
    current : list of Node
        The node that now reports each client's key.
    """

    def __init__(self, app: App, folder: Path) -> None:
        self.nodes = [
            Node(client, client, folder / "clients", select_initial_arrays(app, client))
            for client in range(app.num_clients)
        ]
        self.current = list(self.nodes)
        self._former = list(self.nodes)
        self._changes = [m for m in app.mishaps if m.kind in NODE_CHANGES]
        self._new_nodes: dict[Mishap, Node] = {}
        self._round = 0
        for change in self._changes:
            if change.kind != "former node":
                index = len(self.nodes)
                self.nodes.append(Node(index, change.client, folder / f"node-{index}"))
                self._new_nodes[change] = self.nodes[index]

    def replace_nodes(
        self, round_: int, get_context: Callable[[Node], Context]
    ) -> None:
        """Make the changes that precede a round, unless a resumed run repeats it."""
        if round_ <= self._round:
            return
        self._round = round_
        for change in self._changes:
            old = self.current[change.client]
            new = self._new_nodes.get(change, self._former[change.client])
            copy_rounds = {"reconnection": change.round, "old clone": change.round - 1}
            if copy_rounds.get(change.kind) == round_:
                _copy_node(old, new)
                get_context(new).state = deepcopy(get_context(old).state)
            if change.round == round_ and new is not old:
                new.changes = old.changes | {change.kind}
                self.current[change.client], self._former[change.client] = new, old


def _copy_node(source: Node, copy: Node) -> None:
    copy.initial = source.initial
    copy.jobs = list(source.jobs)
    copy.last_saved = source.last_saved
    for folder in source.folder.glob(f"partition-{source.client}.*"):
        shutil.copytree(folder, copy.folder / folder.name)
