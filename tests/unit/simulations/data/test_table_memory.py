"""A lack of RAM is explained at every step of loading a table."""

from unittest.mock import Mock

import pytest

from simulations.errors import SimulationError
from tests.support import tables

STEPS = "table.samples.read_sheet", "table.samples._encode_rows", "load._build_dataset"


@pytest.mark.parametrize("step", STEPS)
def test_a_lack_of_ram_is_explained(step, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(
        f"simulations.data.custom.{step}", Mock(side_effect=MemoryError)
    )
    rows = "".join(f"{i * i}.5,{'ab'[i % 2]}\n" for i in range(12))
    with pytest.raises(SimulationError, match=r"free RAM, .* remove rows or columns"):
        tables.read(f"size,label\n{rows}")
