"""Finds the received array that each array of a returned list stands for.

An index names another array as soon as a list omits, inserts or reorders arrays. Values
identify only some of them, the *anchors*: a bias that starts at zero resembles nothing.
The others follow from order and shape. A *reading* of the list gives each returned
array the received arrays that it may stand for.

Values cannot reliably identify vectors, arrays that start as constants, or layers that
the client loads itself. A reply is refused if an array seems to be personal but cannot
be identified. It is also refused if it lacks a personal matrix, but has another matrix
of that shape which is unlike the received shared one, even if that is only a delta.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import NoReturn, TypeAlias

import numpy as np

from ..errors import InputError
from ..sampling import Arrays
from . import relations
from .facts import APPENDED, BUFFERS, matches
from .values import is_equal

Reading: TypeAlias = Mapping[str, Sequence[str]]

#: What may follow an index in the name of an array; the legacy API adds suffixes.
_SUFFIXES = ("", APPENDED, *(pattern.replace("*", ".") for pattern in BUFFERS))


def is_list(names: Iterable[str]) -> bool:
    """Return whether the names of a record are just the positions of its arrays."""
    return all(
        any(name == f"{i}{suffix}" for suffix in _SUFFIXES)
        for i, name in enumerate(names)
    )


def refuse_reply(name: str, personal: str) -> NoReturn:
    """Raise the `InputError` for a returned array that may be a personal one."""
    msg = (
        "expected a reply in which the arrays of personal= can be identified, but its "
        f"array {name!r} may be the personal array {personal!r}, so nothing was sent. "
        "Return all arrays with the order and the names that they were received with; "
        "the personal ones then stay on the client, and the strategy receives a whole "
        "list or record"
    )
    raise InputError(msg)


@dataclass(frozen=True)
class ListAligner:
    """Aligns a returned list with the received arrays.

    Attributes
    ----------
    sent, returned : Mapping
        The arrays of one record of the request and of the reply, in order.
    old, new : Mapping
        Samples of the floating-point arrays among them.
    personal : collection of str
        The received arrays that must stay on the client.
    """

    sent: Arrays
    returned: Arrays
    old: relations.Samples
    new: relations.Samples
    personal: Collection[str]

    def find_places(self) -> dict[str, str]:
        """Return the received array for each returned one whose origin is clear.

        Raises
        ------
        InputError
            If any other array may be personal.
        """
        if self._has_sent_shapes and not self.personal:
            return dict(zip(self.returned, self.sent, strict=True))
        reading = next(filter(self._fits_anchors, self._propose_readings()), None)
        if reading is None:
            reading = self._read_unordered() if self.personal else {}
        places = self._select_places(reading)
        if self.personal:
            self._check_places(places)
            self._check_shared_matrices(places)
        return places

    def _check_places(self, places: Mapping[str, str]) -> None:
        """Refuse a reply whose values cast doubt on which arrays are personal."""
        old, new = self.old, self.new
        # An array in the place of another one's source is suspect without an exchange.
        sources = set(self._anchors.values())
        displaced = {n: place for n, place in places.items() if place in sources}
        for checked in places, displaced:
            if suspect := relations.find_misplaced(old, new, checked, self.personal):
                refuse_reply(*suspect)

        # Another array that is taken for a personal one would be lost without notice.
        withheld = {n: place for n, place in places.items() if place in self.personal}
        if not self._anchors and withheld == places:  # as in a list of statistics
            for name, place in withheld.items():
                if name != place:
                    refuse_reply(name, place)
        # A personal variance that starts at one may well come near omitted zeros.
        varied = {
            n: s for n, s in withheld.items() if s in old and np.ptp(old[s].entries)
        }
        omitted = set(old).difference(places.values())
        suspect = relations.find_misplaced(old, new, varied, omitted)
        if suspect and self._anchors:  # a reply of deltas has no anchors
            name, _ = suspect
            refuse_reply(name, places[name])

    def _check_shared_matrices(self, places: Mapping[str, str]) -> None:
        """Refuse an unrecognized matrix with the shape of a missing personal one.

        A personal matrix that the client keeps resembles no received array. A shared
        matrix of that shape must therefore resemble the one that it is taken for.
        Vectors and constants are exempt, since training can change them entirely.
        """
        missing = set(self.personal).difference(places.values())
        by_shape = {x.shape: name for name, x in self.sent.items() if name in missing}
        for name, place in places.items():
            old = self.old.get(place)
            if place in self.personal or old is None or old.shape not in by_shape:
                continue
            is_recognizable = len(old.shape) > 1 and np.ptp(old.entries) > 0.0
            if is_recognizable and not relations.is_related(old, self.new.get(name)):
                refuse_reply(name, by_shape[old.shape])

    @cached_property
    def _has_sent_shapes(self) -> bool:
        shapes = [x.shape for x in self.sent.values()]
        return shapes == [x.shape for x in self.returned.values()]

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
        for omitted in (), self.personal, statistics, statistics.union(self.personal):
            kept = [name for name in sent if name not in omitted]
            if (reading := self._read_as(kept)) is not None:
                yield reading
        if not self._anchors and not self.personal:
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
        sent, returned, personal = self.sent, self.returned, self.personal
        if len(returned) < len(kept):
            return None
        pairs = dict(zip(returned, kept, strict=False))
        resized = {n for n, s in pairs.items() if returned[n].shape != sent[s].shape}
        strays = {name for name in resized if pairs[name] not in personal}
        missing = set(personal) - {s for n, s in pairs.items() if n not in resized}
        if any(self._list_similar(n, missing) for n in returned if n not in pairs):
            return None
        if not strays:  # a personal layer may have another shape on each client
            return {name: [source] for name, source in pairs.items()}

        # Shared arrays of other shapes were either reshaped in place, or have moved.
        is_submodel = any(returned[name].ndim > 1 for name in strays) and all(
            _fits_into(returned[n].shape, sent[pairs[n]].shape) for n in resized
        )
        shapes = {sent[name].shape for name in personal}
        may_have_moved = missing or any(returned[n].shape in shapes for n in strays)
        if (
            not personal
            or len(kept) < len(sent)
            or (may_have_moved and not is_submodel)
        ):
            return None
        return {name: [source] for name, source in pairs.items()}

    def _list_similar(self, name: str, others: Iterable[str]) -> list[str]:
        """Return the received arrays that an array equals in shape, or may resize."""
        x = self.returned[name]

        def is_similar(other: str) -> bool:
            y = self.sent[other]
            is_same_kind = (x.ndim, x.dtype.kind) == (y.ndim, y.dtype.kind)
            return x.shape == y.shape or (is_same_kind and x.size > 1)

        return sorted(filter(is_similar, others))

    def _fits_anchors(self, reading: Reading) -> bool:
        """Return whether no anchor shows that a reading is wrong."""
        anchors, personal = self._anchors, self.personal
        for name, source in anchors.items():
            origins = reading.get(name, ())
            if source in origins:
                continue
            holders = [n for n in reading if source in reading[n] and n not in anchors]
            if any(
                relations.is_related(self.old[source], self.new.get(n)) for n in holders
            ):
                continue  # the source is in its place, and only resembles the anchor
            is_shared = not any(other in personal for other in (source, *origins))
            # Matrices that exchange places may take their layers' vectors along.
            moves_layer = self.sent[source].ndim > 1 and not holders
            if moves_layer or not is_shared or not self._has_sent_shapes:
                return False
        return True

    def _read_unordered(self) -> Reading:
        """Read a reordered list, in which only anchors and shapes identify arrays."""
        used = set(self._anchors.values())
        unused = dict[tuple[int, ...], list[str]]()
        for name, x in self.sent.items():
            if name not in used:
                unused.setdefault(x.shape, []).append(name)
        reading = {name: [source] for name, source in self._anchors.items()}
        left = {n: x.shape for n, x in self.returned.items() if n not in reading}
        counts = Counter(left.values())
        missing = [
            name
            for shape, names in unused.items()
            for name in names
            if name in self.personal and counts[shape] < len(names)
        ]
        in_order = dict(zip(self.returned, self.sent, strict=False))
        for name, shape in left.items():
            origins = unused.get(shape, [])
            personal = [other for other in origins if other in self.personal]
            if counts[shape] > len(origins):  # some arrays are new or resized
                resized = self._list_similar(name, missing) if self._anchors else []
                if suspects := personal or resized:
                    refuse_reply(name, suspects[0])
                continue
            # The anchor that has displaced this array may be a mere copy of it.
            if personal and self._has_sent_shapes and in_order[name] not in origins:
                refuse_reply(name, personal[0])
            reading[name] = origins
        return reading

    def _select_places(self, reading: Reading) -> dict[str, str]:
        """Keep the certain origins; refuse a reply with uncertain personal ones."""
        places, taken = dict[str, str](), set[str]()
        for name, origins in reading.items():
            personal = [other for other in origins if other in self.personal]
            if len(origins) == 1:
                places[name] = origins[0]
            elif personal:
                # Among equal personal arrays, the choice makes no difference.
                first = self.sent[personal[0]]
                free = [other for other in personal if other not in taken]
                are_equal = all(is_equal(first, self.sent[n]) for n in personal)
                if len(personal) < len(origins) or not are_equal or not free:
                    refuse_reply(name, personal[0])
                places[name] = free[0]
                taken.add(free[0])
        return places


def _fits_into(shape: tuple[int, ...], whole: tuple[int, ...]) -> bool:
    sizes = zip(shape, whole, strict=False)
    return len(shape) == len(whole) and all(size <= most for size, most in sizes)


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
