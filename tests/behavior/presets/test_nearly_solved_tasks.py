"""A limitation in docs/guide/limits.md costs little, also with its setting."""

import numpy as np

from benchmarks import limits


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
