"""The examples meet the requirements of Flower Hub."""

import zipfile
from io import BytesIO

import pytest
from flwr.cli.build import build_fab_from_disk

from tests.support.examples import FOLDER


@pytest.mark.filterwarnings("ignore:GitWildMatchPattern")  # a warning in Flower
@pytest.mark.parametrize("name", ["quickstart", "finetuning", "secure-aggregation"])
def test_example_builds_as_a_publishable_fab(name: str) -> None:
    # Raises if what `fab-format-version = 1` asks for is missing.
    packed = zipfile.ZipFile(BytesIO(build_fab_from_disk(FOLDER / name)))
    assert "fab-format-version = 1" in packed.read("pyproject.toml").decode()
    assert packed.read("LICENSE") == (FOLDER.parent / "LICENSE").read_bytes()
    _, head, _ = packed.read("README.md").decode().split("---\n", 2)
    keys = [line.partition(":")[0] for line in head.splitlines()]
    assert keys == ["tags", "dataset", "framework"]
