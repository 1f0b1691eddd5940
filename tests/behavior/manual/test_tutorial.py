"""The tutorial notebook runs, and its outputs show what its text claims."""

import ast
import importlib
import re

import nbformat
import pytest

from tests.manual.notebook import (
    PATH,
    check_outputs,
    execute,
    list_cells,
    read_runs,
)


@pytest.fixture
def notebook():
    return nbformat.read(PATH, as_version=4)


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
