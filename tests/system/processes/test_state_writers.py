"""Client state survives concurrent and killed processes."""

from itertools import pairwise
from pathlib import Path

from tests.support.state_writers import (
    NUM_KILLS,
    NUM_PROCESSES,
    NUM_STEPS,
    count_together,
    count_until_killed,
)


def test_state_survives_concurrent_and_killed_processes(tmp_path: Path) -> None:
    # No process overwrites the increments of another.
    together = count_together(tmp_path / "together")
    assert together == (NUM_PROCESSES * NUM_STEPS, True)
    killed = count_until_killed(tmp_path / "killed")
    counts = [count for count, _ in killed]
    assert all(consistent for _, consistent in killed)
    assert len(counts) == NUM_KILLS
    assert all(a <= b for a, b in pairwise(counts))
    assert counts[-1] > counts[0]
