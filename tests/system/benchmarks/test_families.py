"""The benchmark of the three families runs."""

from dataclasses import replace
from functools import partial

import pytest

from benchmarks import families
from benchmarks.federation import build_mlp


def test_table_has_a_row_for_each_uplink(monkeypatch, capsys):
    task, uplinks = families.TASKS["sampled-adam"]
    uplinks = uplinks | families.TASKS["sites"][1]
    model = partial(build_mlp, 16, 256, 10)
    task = replace(task, dataset="digits", model=model, num_rounds=2)
    task = replace(task, num_clients=4, clients_per_round=2)
    monkeypatch.setattr(families, "TASKS", {"small": (task, uplinks)})
    monkeypatch.setenv("COLUMNS", "100")
    assert families.main(["--seeds", "1"]) == 0
    rows = [line.split("│")[1:-1] for line in capsys.readouterr().out.splitlines()]
    table = {row[0].strip(): [cell.strip() for cell in row[1:]] for row in rows if row}
    assert list(table) == list(uplinks)
    assert float(table["importance"][4]) < float(table["importance, 5%"][4]) < 1.0
    assert float(table["unbiased, 5%"][4]) > 1.0
    ratios = [int(row[5].removesuffix("x")) for row in table.values()]
    assert ratios[0] == 1 < min(ratios[1:])

    plain, exact = (families.run_uplink(task, 0, x) for x in (None, "identity()"))
    assert exact.loss == pytest.approx(plain.loss, rel=1e-4)  # the same clients train


def test_differences_are_paired_by_seed():
    runs = {
        "plain Flower": [families.Run(70.0, 1.0, 900), families.Run(60.0, 1.0, 900)],
        "lossy": [
            families.Run(66.0, 1.0, 80, [0.1]),
            families.Run(61.0, 2.0, 20, [0.4]),
        ],
    }
    row = [list(x.cells)[1] for x in families.build_table("", runs).columns]
    assert row == ["lossy", "63.5%", "-1.5", "-4.0 to +1.0", "1.500", "0.25", "18x"]
