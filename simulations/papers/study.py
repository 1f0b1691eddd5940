"""The claims of a paper, with how each is measured and judged."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from .measured import Figures, Measured, NotMeasured
from .verdict import Verdict


@dataclass(frozen=True)
class Finding:
    """A measured result, and the verdict that follows from it.

    Attributes
    ----------
    figure : str
        The most informative result, formatted for a table.
    verdict : Verdict
        Whether the claim holds.
    details : str
        All results behind the verdict, one line per comparison.
    cut : str
        How the run was shortened; empty for a full-size run.
    """

    figure: str
    verdict: Verdict
    details: str = ""
    cut: str = ""


@dataclass(frozen=True)
class Setting:
    """One measurement.

    Attributes
    ----------
    measure : Callable[[Path], Figures]
        Takes a folder for its files, and returns the results.
    dataset : str or None
        The built-in dataset that `measure` loads, if any.
    """

    measure: Callable[[Path], Figures]
    dataset: str | None = None


#: Formats the result for a claim and judges it; raises `NotMeasured` if the result is
#: missing.
type Judge = Callable[[Measured], Finding]
#: Settings by name. The names are the keys of the stored results, so they must not
#: change.
type Settings = Mapping[str, Setting]


@dataclass(frozen=True)
class Claim:
    """A paper's claim, the result that the paper reports if any, and its judge."""

    text: str
    figure: str
    judge: Judge


@dataclass(frozen=True)
class Study:
    """One paper.

    Attributes
    ----------
    title : str
        Name in tables.
    source : str
        Authors, title, place and year.
    claims : Sequence[Claim]
        Claims of the paper.
    settings : Callable[[bool], Settings]
        Returns the settings to measure; the argument True adds runs that take hours.
    draw : Callable[[Measured, Path], None]
        Draws the plot.
    short : Settings
        Shortened runs, as substitutes for those that take hours.
    questions : Sequence[Claim]
        Questions that the paper leaves open, with candidate answers. They appear in the
        terminal, but not in the documentation.
    """

    title: str
    source: str
    claims: Sequence[Claim]
    settings: Callable[[bool], Settings]
    draw: Callable[[Measured, Path], None]
    short: Settings = field(default_factory=dict)
    questions: Sequence[Claim] = ()


def or_shorter(full_size: Judge, shorter: Judge, cut: str) -> Judge:
    """Judge by a shortened run until the full-size run has been measured.

    `cut` describes how the run was shortened.
    """

    def judge(measured: Measured) -> Finding:
        try:
            return full_size(measured)
        except NotMeasured:
            return replace(shorter(measured), cut=cut)

    return judge
