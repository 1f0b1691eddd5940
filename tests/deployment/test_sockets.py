"""What a deployed client sends and receives on its socket: bytes and requests."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from benchmarks.sockets import WAYS, Case, Exchange, measure

pytestmark = pytest.mark.timeout(1800)


def check_estimate(case: Case, found: Exchange) -> None:
    """Compare the bytes besides those of numbers with what the ledger estimates.

    The ledger counts a whole model with the heads of its arrays, which coalesced
    messages leave out.
    """
    for way, total in (("up", found.up), ("down", found.down)):
        numbers = min(found.ledger[f"bytes_{way}"], 4 * case.num_entries)
        estimate = found.ledger[f"bytes_{way}_socket"]
        added = pytest.approx(total - numbers, rel=0.1)
        assert estimate - numbers == added, (case, way)


@pytest.mark.slow(minutes=3)
def test_models_of_few_and_of_many_arrays(tmp_path: Path) -> None:
    cases = [Case(), *(replace(WAYS["default"], num_arrays=n) for n in (2, 400))]
    cases += [replace(way, num_arrays=20) for way in WAYS.values()]
    measured = list(measure(cases, tmp_path))
    for case, found in zip(cases, measured, strict=True):
        print(case, found)
        check_estimate(case, found)
    assert measured[0].num_requests == 10
    assert measured[0].up - measured[0].ledger["bytes_up"] < 11_000  # Flower's own
