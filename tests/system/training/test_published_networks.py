"""Each published architecture is an ordinary app, with both APIs and optimizers."""

from itertools import product

import pytest

from tests.support.published_apps import (
    MAIN_CASES,
    MAX_ERRORS,
    OPTIMIZERS,
    check_network,
)
from tests.support.published_networks import NETWORKS

#: A reply holds all arrays, the shared ones, or those of the later half of the layers.
REPLIES = "whole", "shared", "later layers"


def list_other_cases():
    """Give each network both APIs and optimizers; replies and uplinks take turns."""
    families = list(MAX_ERRORS)
    for i, network in enumerate(NETWORKS):
        for turn, pair in enumerate(product(("message", "legacy"), OPTIMIZERS), i):
            reply, family = REPLIES[turn % len(REPLIES)], families[turn % len(families)]
            if pair[0] == "legacy":  # a list must be whole if arrays are personal
                reply = "whole"
            if (case := (network, *pair, reply, family)) not in MAIN_CASES:
                yield case


@pytest.mark.parametrize("case", list(list_other_cases()), ids="-".join)
def test_every_published_network_is_an_ordinary_app(case, monkeypatch):
    check_network(monkeypatch, *case)
