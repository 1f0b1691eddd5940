"""``fits.json``: the values that ``--uplink-bytes`` has fitted, by row folder."""

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path

from ..errors import SimulationError
from .results import RunFolder

FITS_FILE = "fits.json"


@dataclass(frozen=True)
class RowFit:
    """The fitted uplink of one row.

    Attributes
    ----------
    method : str
        A spec string with one ``?``, or ``auto``.
    target : float
        The wanted bytes of a client's mean message.
    spec, value
        The row's spec string, and its value for ``?``; "" and 0 if none was found.
    missed : Sequence of pairs
        The earlier values, each with the size of its runs' mean message.
    is_final : bool
        Whether the row's bytes have been checked, and no correction follows.
    failure : str
        Why no value was found.
    """

    method: str
    target: float
    spec: str = ""
    value: float = 0
    missed: Sequence[tuple[float, float]] = ()
    is_final: bool = False
    failure: str = ""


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
