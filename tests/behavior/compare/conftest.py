"""A temporary folder without neighbors, for the apps that `compare` copies."""

import tempfile
from pathlib import Path

import pytest


@pytest.fixture
def tmp_path():
    """Replace pytest's folder: each run would copy those of all other tests too."""
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as name:
        folder = Path(name, "test").resolve()
        folder.mkdir()
        yield folder
