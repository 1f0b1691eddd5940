"""The limitations in docs/guide/limits.md exist, and their settings remove them."""

import numpy as np
import pytest

from benchmarks import limits

pytestmark = pytest.mark.ci


def test_the_defaults_change_a_backbone_that_clients_load_themselves():
    assert 0.0 < limits.run_frozen(0, {}).error < 0.01


@pytest.mark.parametrize("settings", [limits.PERSONAL, limits.EXACT], ids=str)
def test_a_listed_backbone_stays_unchanged(settings):
    assert limits.run_frozen(0, settings).error == 0.0


def test_a_nearly_solved_task_has_the_loss_of_plain_flower():
    def run(settings):
        # The gap of a single seed has a standard deviation of 0.5%.
        runs = [limits.run_regression(s, settings, num_outputs=128) for s in range(5)]
        return limits.Outcome(*np.mean(runs, axis=0))

    plain, default, precise = map(run, (None, {}, limits.PRECISE))
    assert default.error < 1.015 * plain.error
    assert precise.error < 1.015 * plain.error  # the preset's goal
    assert 3 * precise.bytes_up < plain.bytes_up
    assert 3 * precise.bytes_down < plain.bytes_down
