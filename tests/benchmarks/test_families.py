"""The benchmark of the three families runs."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

import pytest

from benchmarks import families
from benchmarks.federation import build_mlp


@pytest.mark.ci
def test_table_has_a_row_for_each_uplink(monkeypatch, capsys):
    model = partial(build_mlp, 64, 64, 10)
    task = replace(families.TASK, dataset="digits", model=model, num_samples=200)
    monkeypatch.setattr(families, "TASK", task)
    assert families.main(["--seeds", "1", "--rounds", "3"]) == 0
    rows = [line.split("│")[1:-1] for line in capsys.readouterr().out.splitlines()]
    table = {row[0].strip(): [cell.strip() for cell in row[1:]] for row in rows if row}
    assert list(table) == list(families.UPLINKS)
    short = replace(task, num_rounds=3)
    plain = families.run_uplink(short, 100, None)
    top_k = families.run_uplink(short, 100, families.UPLINKS["top-k"])
    percent = 100.0 * (plain.loss - top_k.loss) / top_k.loss
    assert abs(percent) > 0.1  # or the table's rounding would hide a wrong sign
    shown = float(table["plain Flower"][1].removesuffix("%"))
    assert shown == pytest.approx(percent, abs=0.05)
    ratios = [int(row[2].removesuffix("x")) for row in table.values()]
    assert ratios[0] == 1 < min(ratios[1:])
