"""The bytes and HTTP requests on a deployed client's socket."""

from dataclasses import replace
from pathlib import Path

import pytest

from benchmarks.sockets import WAYS, Case, Exchange, measure

pytestmark = pytest.mark.timeout(1800)


def check_estimate(case: Case, found: Exchange) -> None:
    """Compare the overhead on the socket with the ledger's estimate of it.

    The ledger counts an uncompressed model with the headers of its arrays, which
    coalesced messages omit, so the payload is capped at four bytes per entry.
    """
    for direction, total in (("up", found.up), ("down", found.down)):
        payload = min(found.ledger[f"bytes_{direction}"], 4 * case.num_entries)
        estimate = found.ledger[f"bytes_{direction}_socket"]
        overhead = pytest.approx(total - payload, rel=0.1)
        assert estimate - payload == overhead, (case, direction)


def test_the_ledger_estimates_socket_traffic_for_few_and_many_arrays(
    tmp_path: Path,
) -> None:
    cases = [Case({"uplink": "waterfill(ratio=0.01)"})]
    cases += [replace(WAYS["default"], num_arrays=n) for n in (2, 400)]
    cases += [replace(way, num_arrays=20) for way in WAYS.values()]
    measured = list(measure(cases, tmp_path))
    for case, found in zip(cases, measured, strict=True):
        print(case, found)
        check_estimate(case, found)
    # The first model takes 1.1 MB: an ArrayRecord, an Array and five chunks. That is
    # six requests more than one ConfigRecord, and each costs the uplink 931 bytes.
    assert measured[0].num_requests == 10 + 6
    assert measured[0].up - measured[0].ledger["bytes_up"] < 11_000 + 6 * 931
