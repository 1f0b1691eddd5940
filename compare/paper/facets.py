"""`Facets`: what tells a row from the others, and the names that derive from that."""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Self


@dataclass(frozen=True)
class Facets:
    """The method, the size and the swept values of a row; all are texts.

    Attributes
    ----------
    method : str
        A preset, a spec string, perhaps with a ``?``, or the name of a predefined row.
    size, spec : str
        The size to which the method is fitted, and the fitted spec string.
    feedback : str
        The error feedback, if it is part of the method's name.
    sweep : Mapping
        The values of the other settings that vary, by their keys.
    group : str
        The name of a predefined row whose uplink the user has replaced.
    place : int, optional
        How many swept values precede the method in the label; None omits the method.
    own_name : str
        The user's name for this very row.
    """

    method: str
    size: str = ""
    spec: str = ""
    feedback: str = ""
    sweep: Mapping[str, str] = field(default_factory=dict, hash=False)
    group: str = ""
    place: int | None = 0
    own_name: str = ""

    @property
    def parts(self) -> list[str]:
        """The parts of the label."""
        parts = [f"{key}={value}" for key, value in self.sweep.items()]
        if self.place is not None:
            parts.insert(self.place, self._add_size(self.spec or self.method))
        return list(filter(None, (self.group, *parts, self._feedback_part)))

    @property
    def label(self) -> str:
        """The row's whole name, as in "topk(k=9) for 2 kB, alpha=0.1"."""
        return self.own_name or ", ".join(self.parts)

    @property
    def whole_method(self) -> str:
        """The name without size and swept values, which has one color in a report."""
        return _join(self.group, self.method, self._feedback_part)

    @property
    def heading(self) -> str:
        """The name without the swept values, as in "topk(k=?) for 2 kB"."""
        if self.own_name and not self.sweep:
            return self.own_name
        return _join(self.group, self._add_size(self.method), self._feedback_part)

    @property
    def _feedback_part(self) -> str:
        return self.feedback and f"feedback={self.feedback}"

    def list_keys(self) -> list[str]:
        """Return the keys by which `rename` finds the row, the most specific first."""
        return [self.label, self.whole_method, self.method]

    def rename(self, names: Mapping[str, str]) -> Self:
        """Apply the user's names for the row and for its method."""
        label, whole, method = (names.get(key, "") for key in self.list_keys())
        renamed = replace(self, own_name=label)
        if whole:
            return replace(renamed, method=whole, spec="", group="", feedback="")
        return replace(renamed, method=method, spec="") if method else renamed

    def _add_size(self, method: str) -> str:
        return f"{method} for {self.size}" if self.size else method


def describe_sweep(values: Mapping[str, str]) -> str:
    """Name the values of swept settings, as in "alpha=0.1, lr=0.03"."""
    return ", ".join(f"{key}={value}" for key, value in values.items())


def split_into_panels(rows: Mapping[str, Facets]) -> dict[str, dict[str, str]]:
    """Return each panel's rows with their legend entries, by the panel's title.

    Each combination of swept values gets a panel, which also has the rows without such
    values. If no panel would compare methods, one untitled panel has all rows.
    """
    titles = {name: describe_sweep(facets.sweep) for name, facets in rows.items()}
    panels = {
        title: {x: rows[x].heading for x in rows if titles[x] in (title, "")}
        for title in filter(None, titles.values())
    }
    if any(sum(bool(titles[x]) for x in panel) > 1 for panel in panels.values()):
        return panels
    return {"": {name: name for name in rows}}


def _join(*parts: str) -> str:
    return ", ".join(filter(None, parts))
