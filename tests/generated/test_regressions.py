"""Shrunk apps on which generated federations have failed."""

from __future__ import annotations

import pytest

from tests.generated.app import App, ArraySpec
from tests.generated.checking import Tally, check_app
from tests.generated.known_faults import KNOWN_FAULTS

REGRESSIONS = {
    "the first client sends exactly what another compresses": App(
        arrays=(ArraySpec(other="pruned", who="first"),), num_rounds=2
    ),
}


@pytest.mark.parametrize(
    "name",
    [
        *REGRESSIONS,
        *(
            pytest.param(name, marks=pytest.mark.xfail(strict=True))
            for name in KNOWN_FAULTS
        ),
    ],
)
def test_the_app_has_all_properties(name: str) -> None:
    tally = Tally()
    check_app((REGRESSIONS | KNOWN_FAULTS)[name], tally)
    assert tally.checks["conservation"]
