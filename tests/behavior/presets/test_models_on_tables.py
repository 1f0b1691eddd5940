"""The tasks on tables are sensitive to compression, and the default protects them."""

from dataclasses import replace

import pytest

from benchmarks import accuracy
from benchmarks.tasks.table_tasks import TASKS


def test_the_default_keeps_the_accuracy_that_compact_loses():
    task = replace(TASKS["wide"], num_rounds=5)
    plain, default, compact = (
        accuracy.run_task(task, 0, x) for x in (None, {}, {"preset": "compact"})
    )
    assert default.accuracy == pytest.approx(plain.accuracy, abs=2.0)
    assert compact.accuracy < plain.accuracy - 5.0
    assert default.bytes_up == pytest.approx(plain.bytes_up, rel=0.01)  # lossless
    assert not default.warnings
