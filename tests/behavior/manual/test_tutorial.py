"""The tutorial notebook runs, and its outputs show what its text claims."""

import ast
import importlib
import os
import re

import nbformat
import pytest
from nbclient import NotebookClient

from tests.support.sources import ROOT

PATH = ROOT / "examples" / "tutorial.ipynb"
FAMILIES = "low rank", "sparse dithering", "importance"
RUN = re.compile(r"(.+): accuracy (.+)%, (.+) MB up, (.+) MB down")


@pytest.fixture
def notebook():
    return nbformat.read(PATH, as_version=4)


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


def test_the_stored_outputs_are_small_and_from_one_run(notebook):
    nbformat.validate(notebook)
    assert PATH.stat().st_size < 300_000
    counts = [cell.execution_count for cell in list_cells(notebook, "code")]
    assert counts == list(range(1, len(counts) + 1))
    check_outputs(notebook)


def test_the_notebook_imports_only_exported_names(notebook):
    code = "\n".join(cell.source for cell in list_cells(notebook, "code"))
    imported = [
        (node.module, alias.name)
        for node in ast.walk(ast.parse(code))
        if isinstance(node, ast.ImportFrom) and node.module.startswith("fl_lowrank")
        for alias in node.names
    ]
    assert imported
    for module, name in imported:
        assert name in importlib.import_module(module).__all__


def test_the_linked_pages_exist(notebook):
    text = "\n".join(cell.source for cell in list_cells(notebook, "markdown"))
    links = re.findall(r"\]\(([^)#]+)", text)
    assert links
    assert not [link for link in links if not (PATH.parent / link).is_file()]


@pytest.mark.ci
def test_each_cell_runs_with_fewer_rounds(notebook, tmp_path):
    names = [name for name, *_ in read_runs(notebook)]
    sizes = "NUM_CLIENTS, NUM_ROUNDS, NUM_TRAINING_IMAGES = "
    (cell,) = (cell for cell in list_cells(notebook, "code") if sizes in cell.source)
    cell.source += "\nNUM_ROUNDS = 2"
    runs = read_runs(execute(notebook, tmp_path))
    megabytes_up = {name: float(up) for name, _, up, _ in runs}
    assert list(megabytes_up) == names
    plain = megabytes_up.pop("plain Flower")
    assert max(megabytes_up.values()) < plain / 4


@pytest.mark.slow(minutes=1)
def test_the_notebook_runs(notebook, tmp_path):
    check_outputs(execute(notebook, tmp_path))
