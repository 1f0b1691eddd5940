"""Published architectures are ordinary apps, with all their arrays that start at zero.

No array takes another's name, no personal array arrives, nothing warns, and the server
gets the mean of the clients' updates.
"""

import pytest

from tests.support.published_apps import (
    MAIN_CASES,
    check_network,
)


@pytest.mark.parametrize("case", MAIN_CASES, ids="-".join)
def test_a_published_network_is_an_ordinary_app(case, monkeypatch):
    check_network(monkeypatch, *case)
