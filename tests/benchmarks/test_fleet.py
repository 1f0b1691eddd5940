"""The benchmark of clients that miss rounds."""

from __future__ import annotations

import pytest

from benchmarks.fleet import VARIANTS, Fleet, measure

pytestmark = pytest.mark.ci


@pytest.mark.slow
def test_a_byte_limit_trades_storage_for_the_traffic_of_returning_devices() -> None:
    fleet = Fleet(2, 10, 14, disconnect=True)
    default, limited = (measure(fleet, VARIANTS[n]) for n in ("default", "byte-limit"))
    assert default.num_replies == limited.num_replies == 28
    assert 1 < default.stored_models < limited.stored_models
    assert limited.bytes_down < default.bytes_down
