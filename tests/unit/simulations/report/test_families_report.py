"""A comparison shows its compression error, its spread, and what it was tuned for."""

import io

import numpy as np
import pytest
from rich.console import Console

from simulations.report import figures
from simulations.report.main import write_report
from simulations.report.summary import Summary
from simulations.runner.arguments import read_arguments
from simulations.storage.results import RunFolder


@pytest.mark.parametrize(
    ("command", "has_note"),
    [
        ("families --seeds 2 --dataset fashion-mnist", False),
        ("families --dataset digits", True),
        ("families --model mlp --model cnn", True),
        ("--model mlp", False),
    ],
)
def test_another_task_gets_a_note_on_the_tuning(command, has_note, tmp_path):
    arguments = read_arguments([*command.split(), "--out", str(tmp_path)])
    assert ("tuned for equal bytes" in arguments.note) == has_note


@pytest.mark.usefixtures("figures")
def test_the_table_averages_the_reported_errors(tmp_path):
    for name, errors in {
        "lossy/seed-0": {1: 0.5, 2: 1.0},
        "lossy/seed-1": {2: 3.0},
        "exact/seed-0": {},
    }.items():
        folder = RunFolder.named(str(tmp_path / name))
        for number in range(3):
            error = {"nmse": errors[number]} if number in errors else {}
            folder.append_round(
                {"round": number, "accuracy": 0.5, "bytes_up": 9} | error
            )
    shown = io.StringIO()
    write_report(tmp_path, Console(file=shown, width=80))
    lines = shown.getvalue().partition("Communication")[0].splitlines()
    rows = [line.split("│") for line in lines if "│" in line]
    errors = {row[0].strip(): row[3].strip() for row in rows}
    assert errors == {"exact": "-", "lossy": "1.5"}


@pytest.mark.parametrize("write", [figures.write_figure, figures.write_picture])
@pytest.mark.parametrize("num_rounds", [3, 30])
def test_bands_span_the_seeds(write, num_rounds, tmp_path, monkeypatch):
    runs = tuple(
        tuple({"round": i, "accuracy": offset + i / 100} for i in range(num_rounds))
        for offset in (0.2, 0.1, 0.6)
    )
    panels = []
    monkeypatch.setattr(figures, "draw_panels", lambda _, x, **__: panels.extend(x))
    write(tmp_path / "plot.png", [Summary("three", runs), Summary("one", runs[:1])])
    assert "range of the seeds" in panels[0].ylabel
    for panel in panels:
        curve = panel.curves["three"]
        np.testing.assert_allclose(curve.spread, [curve.y - 20, curve.y + 30])
        assert panel.curves["one"].spread is None
