"""The results that a paper quotes, from which its table and its figure derive."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field


@dataclass(frozen=True)
class Metric:
    """A metric's key in a CSV file and its title; values are shown times `factor`.

    `average` says which evaluations a value is the mean of, if there are several.
    """

    key: str
    title: str
    unit: str = ""
    factor: float = 1
    digits: int = 3
    average: str = ""

    @property
    def difference_unit(self) -> str:
        """The unit of a difference between two values."""
        return "points" if self.unit == "%" else self.unit

    @property
    def axis_label(self) -> str:
        """The title with the unit, and in a second line what is averaged."""
        unit = f" ({self.unit})" if self.unit else ""
        return f"{self.title}{unit}\n{self.average}".rstrip()


@dataclass(frozen=True)
class Result:
    """A row's value of a metric, as far as it is known.

    `mean` and `deviation` are over the seeds, in the app's unit. The paired
    `difference` and its 95% confidence `interval` are in the shown unit.
    """

    mean: float | None = None
    deviation: float | None = None
    difference: float | None = None
    interval: tuple[float, float] | None = None


@dataclass(frozen=True)
class PaperRow:
    """The runs of one setting.

    Attributes
    ----------
    name, method, heading : str
        The row's whole name, that of its method, and that of its method and size.
    baseline : str, optional
        The name of the row to which the differences refer.
    target : float, optional
        The size to which the row was fitted.
    sweep : Mapping
        The row's values of the settings that are varied besides method and size.
    """

    name: str
    method: str
    heading: str
    num_seeds: int
    baseline: str | None
    results: Mapping[Metric, Result]
    message_bytes: float
    bytes_up: float
    bytes_down: float
    target: float | None = None
    is_uncompressed: bool = False
    sweep: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True)
class PaperRows:
    """All rows of a comparison.

    Attributes
    ----------
    metrics : Sequence of Metric
        The main one is last; there may be none.
    baseline : str
        What the headers call the rows to which the differences refer.
    column : str
        The swept setting whose values are the table's columns; empty for none.
    notes : Sequence of str
        What a reader must know, and the numbers do not show.
    """

    rows: Sequence[PaperRow]
    metrics: Sequence[Metric]
    baseline: str
    column: str = ""
    notes: Sequence[str] = ()


def name_column(setting: str) -> str:
    """Return the name of a setting's column in a CSV file."""
    return setting.replace("-", "_")
