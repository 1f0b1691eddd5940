"""The whole tutorial runs in a notebook's kernel."""

import nbformat
import pytest

from tests.manual.notebook import PATH, check_outputs, execute


@pytest.fixture
def notebook():
    return nbformat.read(PATH, as_version=4)


def test_the_notebook_runs(notebook, tmp_path):
    check_outputs(execute(notebook, tmp_path))
