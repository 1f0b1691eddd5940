"""A fixture, enabled by ``pytest_plugins = ["fl_lowrank.tools.testing.fixtures"]``."""

from collections.abc import Iterator
from typing import Any

import pytest
from flwr.clientapp import ClientApp

from .grid import Federation, LoopbackGrid
from .process import seed_all
from .timed import TimedGrid
from .transport import clear_identity


@pytest.fixture
def federation() -> Iterator[Federation]:
    """Provide a factory of in-process grids, with the arguments of `LoopbackGrid`.

    An exception in a client fails the test. The global random generators are reseeded
    for every grid, so a test's result does not depend on other tests, and two runs in
    one test differ only in their arguments. If ``seconds``, ``up`` or ``down`` is
    passed, the factory returns a `TimedGrid`.
    """

    def make(
        client_app: ClientApp, num_nodes: int, *, seed: int = 0, **options: Any
    ) -> LoopbackGrid:
        seed_all(seed)
        options = {"raise_errors": True, **options}
        kind = TimedGrid if options.keys() & {"seconds", "up", "down"} else LoopbackGrid
        return kind(client_app, num_nodes, seed=seed, **options)

    yield make
    clear_identity()
