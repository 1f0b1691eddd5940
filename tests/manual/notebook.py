"""Reads and runs the tutorial's cells, and checks what they print."""

import os
import re

import pytest
from nbclient import NotebookClient

from tests.support.sources import ROOT

PATH = ROOT / "examples" / "tutorial.ipynb"
FAMILIES = "low rank", "sparse dithering", "importance"
RUN = re.compile(r"(.+): accuracy (.+)%, (.+) MB up, (.+) MB down")


def list_cells(notebook, kind):
    return [cell for cell in notebook.cells if cell.cell_type == kind]


def execute(notebook, folder):
    environment = os.environ | {"IPYTHONDIR": str(folder)}
    environment.pop("MPLBACKEND", None)
    return NotebookClient(notebook).execute(cwd=folder, env=environment)


def read_runs(notebook):
    """Return the printed runs; check that nothing warns or shows a path."""
    outputs = [x for cell in list_cells(notebook, "code") for x in cell.outputs]
    assert sum("image/png" in x.get("data", {}) for x in outputs) == 3
    assert not [x.text for x in outputs if x.get("name") == "stderr"]
    text = "".join(x.get("text", "") for x in outputs)
    assert not re.search(r"[/\\]", text)
    return RUN.findall(text)


def check_outputs(notebook):
    """Check each claim of the text."""
    runs = read_runs(notebook)
    accuracy, up, down = ({run[0]: float(run[i]) for run in runs} for i in (1, 2, 3))
    lost = {name: accuracy["plain Flower"] - accuracy[name] for name in accuracy}
    total = {name: up[name] + down[name] for name in up}
    assert abs(lost["default"]) < 1
    assert total["default"] < total["plain Flower"] / 20
    for name in FAMILIES:
        assert abs(lost[name]) < 2
        assert up[name] < up["plain Flower"] / 10
        assert total[name] < total["plain Flower"] / 15  # one of its rounds
    feedback, no_feedback = (f"top-k {x} error feedback" for x in ("with", "without"))
    assert up[feedback] == pytest.approx(up[no_feedback], rel=0.15)
    assert 0 < lost[feedback] < lost[no_feedback]
    assert total[feedback] > total[no_feedback]
