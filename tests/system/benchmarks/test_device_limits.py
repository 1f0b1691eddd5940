"""The commands that measure what byte limits cost, and what they do not cover."""

import json

import pytest

from benchmarks import device_limits, metered
from benchmarks.device_limits import Figures, Run


def test_the_table_pairs_stored_runs_by_seed(tmp_path, capsys):
    runs = {
        Run("mlp", 10, 40, 1): Figures(0, 0, mean_up=4000, mean_down=8000),
        Run("mlp", 10, 40, 1, False): Figures(80, 70),
        Run("mlp", 10, 40, 2, False): Figures(60, 50),
        Run("mlp", 10, 40, 1, True, 1000, 2000): Figures(79, 66, 0, 0, 999, 1900),
        Run("mlp", 10, 40, 2, True, 1000, 2000): Figures(59, 48, 0, 0, 990, 2000),
    }
    rows = ({"run": x._asdict(), "figures": y._asdict()} for x, y in runs.items())
    path = tmp_path / "runs.jsonl"
    path.write_text("\n".join(map(json.dumps, rows)))
    device_limits.main(["--seeds", "1", "2", "--divisors", "4", "--results", str(path)])
    cells = "1000 / 2000 | 999 / 2000 | 70.00% | -1.00 ± 0.00 | 60.00% | -3.00 ± 1.00"
    assert f"| 1/4 | {cells} |" in capsys.readouterr().out


def test_a_limited_run_fills_its_limits_and_learns_the_limited_classes():
    found = device_limits.measure(Run("mlp", 10, 3, 0, True, 3000, 4000))
    assert 2000 < found.largest_up <= 3000 < found.largest_down <= 4000
    assert found.limited_accuracy > 20


@pytest.mark.timeout(1800)
def test_the_overhead_with_tls_has_the_magnitude_that_the_manual_states(tmp_path):
    found = metered.measure(tmp_path, idle_seconds=30, num_exchanges=2)
    assert 17e6 < found.per_day < 68e6
    assert 8000 < found.per_exchange < 32_000
