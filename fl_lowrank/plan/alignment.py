"""Finds the received array that each array of a returned list stands for.

An index names another array as soon as a list omits, inserts or reorders arrays. Values
identify only some of them, the *anchors*: a bias that starts at zero resembles nothing.
The others follow from order and shape. A *reading* of the list gives each returned
array the received arrays that it may stand for.
"""

import re
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property

from ..sampling import Arrays
from . import relations
from .facts import APPENDED, BUFFERS, matches

type Reading = Mapping[str, Sequence[str]]

#: What may follow an index in the name of an array; the legacy API adds suffixes.
LIST_SUFFIXES = ("", APPENDED, *(pattern.replace("*", ".") for pattern in BUFFERS))
_INDEX = re.compile(r"(0|[1-9][0-9]{0,8})(.*)")


def is_list(names: Iterable[str]) -> bool:
    """Return whether the names of a record are just the positions of its arrays."""
    return all(read_index(name) == i for i, name in enumerate(names))


def read_index(name: str) -> int | None:
    """Return the position for which the name of an array in a list stands."""
    found = _INDEX.fullmatch(name)
    return int(found[1]) if found and found[2] in LIST_SUFFIXES else None


@dataclass(frozen=True)
class ListAligner:
    """Aligns a returned list with the received arrays.

    Attributes
    ----------
    sent, returned : Mapping
        The arrays of one record of the request and of the reply, in order.
    old, new : Mapping
        Samples of the floating-point arrays among them.
    """

    sent: Arrays
    returned: Arrays
    old: relations.Samples
    new: relations.Samples

    def find_places(self) -> dict[str, str]:
        """Return the received array for each returned one whose origin is clear."""
        shapes = [x.shape for x in self.sent.values()]
        if shapes == [x.shape for x in self.returned.values()]:
            return dict(zip(self.returned, self.sent, strict=True))
        reading: Reading = next(
            filter(self._fits_anchors, self._propose_readings()), {}
        )
        return {name: found[0] for name, found in reading.items() if len(found) == 1}

    @cached_property
    def _anchors(self) -> dict[str, str]:
        """The source of each array that has only one, and shares it with no other."""
        # Under its index, an array would prefer the received array of that index.
        suffix = relations.UNKNOWN_SOURCE
        unnamed = {name + suffix: x for name, x in self.new.items()}
        sources = relations.find_sources(self.old, unnamed)
        claims = Counter(source for found in sources.values() for source in found)
        return {
            name.removesuffix(suffix): found[0]
            for name, found in sources.items()
            if len(found) == 1 and claims[found[0]] == 1
        }

    def _propose_readings(self) -> Iterator[Reading]:
        """Yield the readings that keep the received order, the most usual first."""
        sent, returned = self.sent, self.returned
        statistics = {name for name in sent if matches(name, BUFFERS)}
        for omitted in (), statistics:
            kept = [name for name in sent if name not in omitted]
            if (reading := self._read_as(kept)) is not None:
                yield reading
        if not self._anchors:
            return  # the list may hold no model at all
        # Vectors can resemble each other by chance, so the second try ignores them.
        matrices = {n: s for n, s in self._anchors.items() if sent[s].ndim > 1}
        for anchors in self._anchors, matrices:
            if reading := _embed(returned, sent, anchors):
                yield reading
            inverse = _embed(sent, returned, {s: n for n, s in anchors.items()})
            if inverse and all(len(found) == 1 for found in inverse.values()):
                yield {found[0]: [source] for source, found in inverse.items()}

    def _read_as(self, kept: Sequence[str]) -> Reading | None:
        """Read the list as these arrays and then new ones; None if shapes forbid it."""
        pairs = list(zip(self.returned, kept, strict=False))
        fits = all(self.returned[n].shape == self.sent[s].shape for n, s in pairs)
        if len(pairs) < len(kept) or not fits:
            return None
        return {name: [source] for name, source in pairs}

    def _fits_anchors(self, reading: Reading) -> bool:
        """Return whether no anchor shows that a reading is wrong."""
        anchors = self._anchors
        for name, source in anchors.items():
            if source in reading.get(name, ()):
                continue
            # The source may be in its place, and only resemble the anchor.
            holders = [n for n in reading if source in reading[n] and n not in anchors]
            old = self.old[source]
            if not any(relations.is_related(old, self.new.get(n)) for n in holders):
                return False
        return True


def _embed(part: Arrays, whole: Arrays, anchors: Mapping[str, str]) -> Reading:
    """Read ``part`` as a subsequence of ``whole``; the result is empty if it is none.

    Greedy passes from both ends give the first and the last position of each array.
    """
    names = list(whole)

    def can_match(name: str, position: int) -> bool:
        other = names[position]
        is_allowed = anchors.get(name, other) == other
        return is_allowed and part[name].shape == whole[other].shape

    def match_greedily(
        order: Iterable[str], positions: Iterator[int]
    ) -> dict[str, int]:
        return {n: next((i for i in positions if can_match(n, i)), -1) for n in order}

    first = match_greedily(part, iter(range(len(names))))
    if -1 in first.values():
        return {}
    last = match_greedily(reversed(list(part)), reversed(range(len(names))))
    return {
        name: [
            names[i] for i in range(first[name], last[name] + 1) if can_match(name, i)
        ]
        for name in part
    }
