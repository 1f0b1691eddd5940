"""Fixtures of the tests on Flower's deployment grid."""

import pytest

from fl_lowrank.flower.internals import HTTP_GRID_MODULE
from tests.support.http_network import Network


@pytest.fixture(scope="session")
def deployed() -> type[Network]:
    """Return Flower's ``HttpGrid`` on a `Network`; importing it takes seconds."""
    http_grid = pytest.importorskip(HTTP_GRID_MODULE).HttpGrid
    return type("Deployed", (Network, http_grid), {})
