"""The table of the slow client names exactly the rounds to which it contributed."""

from pathlib import Path

from benchmarks.manual import slow_client
from benchmarks.manual.deployment import SLOW_LINKS
from benchmarks.manual.results import Results


def test_a_missed_round_splits_the_listed_rounds(tmp_path: Path) -> None:
    results = Results(tmp_path / "runs.json", SLOW_LINKS)
    figures = {f"contributed_{n}": n in (4, 7, 8, 9) for n in range(1, 11)}
    results.add({**slow_client.CASE, "compressed": True}, figures, 1.0)
    assert slow_client.describe_rounds(results, compressed=True) == "4, 7 to 9"
