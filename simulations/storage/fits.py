"""``fits.json``: the values that ``--uplink-bytes`` has fitted, by row folder."""

from collections.abc import Mapping
from dataclasses import asdict
from pathlib import Path

from fl_lowrank.compare.equal_bytes.fitting import RowFit

from ..errors import SimulationError
from .results import RunFolder

FITS_FILE = "fits.json"


def read_fits(root: Path) -> dict[str, RowFit]:
    """Read the fits of a result folder; most folders have none."""
    try:
        stored = RunFolder(root).read(FITS_FILE) or {}
        return {row: RowFit(**fit) for row, fit in stored.items()}
    except (AttributeError, TypeError, ValueError) as error:
        raise SimulationError(
            f"{root / FITS_FILE} cannot be read ({error}); restore that file, or "
            "choose another --name."
        ) from error


def write_fits(root: Path, fits: Mapping[str, RowFit]) -> None:
    """Add fits to those of a result folder, or replace them."""
    merged = read_fits(root) | dict(fits)
    RunFolder(root).write(FITS_FILE, {row: asdict(x) for row, x in merged.items()})
