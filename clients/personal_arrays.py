"""Finds the arrays of a reply that ``personal=`` keeps on the client.

Only a received name, or a place in a whole list, identifies a personal array. Values
never do, since a layer that the client keeps for itself resembles nothing. A reply is
refused if any other array in it may be a personal one.
"""

import re
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NoReturn

import numpy as np
from numpy.typing import NDArray

from fl_lowrank.errors import InputError
from fl_lowrank.flower.model import Model
from fl_lowrank.plan.alignment import LIST_SUFFIXES, is_list, read_index
from fl_lowrank.plan.facts import matches
from fl_lowrank.plan.values import is_opaque
from fl_lowrank.sampling import Arrays
from fl_lowrank.wire.manifest import Record

_RETURN_ALL = (
    "Return all arrays under the record key and the names that they were received "
    "with, or as a whole list in the received order"
)


@dataclass(frozen=True)
class PersonalArrays:
    """The personal arrays of a request and its reply.

    Attributes
    ----------
    names : frozenset of str
        Their flat names. That of an array in a whole list is the name of its place.
    places : Mapping
        The place of each returned array in a list with personal arrays: the flat name
        of the received array at its index, or its own name if it was appended.
    """

    names: frozenset[str]
    places: Mapping[str, str]


def find_personal_arrays(
    received: Model, model: Model, patterns: Sequence[str]
) -> PersonalArrays:
    """Find the personal arrays in the ``model`` of a reply.

    Raises
    ------
    InputError
        If an array that would be sent may be a personal one.
    """
    if not patterns:
        return PersonalArrays(frozenset(), {})
    _check_selectable(received, patterns)
    sent, returned = received.views, model.views
    names = {name for name in {*sent, *returned} if matches(name, patterns)}
    places, known = dict[str, str](), set(sent)
    for record, answer in _pair_records(received, model, names):
        if pairs := _pair_indices(record, answer):
            _check_whole_list(sent, returned, record, answer, pairs, names)
            known.update(pairs)
            if record.prefix == answer.prefix:
                places |= {n: pairs.get(n, n) for n in _list_flat_names(answer)}
    # The arrays of a model may also return under another record key.
    named = {n for r in received.records for n in r.names if read_index(n) is None}
    known.update(r.prefix + n for r in model.records for n in r.names if n in named)
    names |= {place for name, place in places.items() if name in names}
    kept = {n: x for n, x in returned.items() if places.get(n, n) in names}
    shared = {n: x for n, x in returned.items() if n not in kept}
    personal = {n: x for n, x in sent.items() if n in names}
    _check_namesakes(model, shared, patterns, [*personal.values(), *kept.values()])
    added = {n: x for n, x in shared.items() if n not in known}
    _check_added(added, personal, {places.get(n, n): x for n, x in kept.items()})
    return PersonalArrays(frozenset(names), places)


def _refuse(found: str, advice: str) -> NoReturn:
    msg = (
        "expected a reply in which the arrays of personal= can be identified, found "
        f"{found}, so nothing was sent. {advice}; the personal arrays then stay on the "
        "client, and the strategy gets the server's own copies"
    )
    raise InputError(msg)


def _list_flat_names(record: Record) -> list[str]:
    return [record.prefix + name for name in record.names]


def _check_selectable(received: Model, patterns: Sequence[str]) -> None:
    """Refuse to answer if the patterns need names, but the model is a list.

    A named model becomes one if the strategy averages replies that are lists.
    """
    if not all(is_list(record.names) for record in received.records):
        return
    if any(matches(name, patterns) for name in received.arrays):
        return
    # A pattern for an index may be meant for a longer list.
    at_zero = [
        re.sub(r"^[^A-Za-z_.]+(?=\.|$)", "0", p) for p in patterns if "/" not in p
    ]
    if at_zero and not any(matches(f"0{suffix}", at_zero) for suffix in LIST_SUFFIXES):
        _refuse(
            f"a model without names, in which {patterns[0]!r} selects nothing",
            "Select the arrays by their indices, or let the clients and the strategy "
            "return the arrays under their names",
        )


def _pair_records(
    received: Model, model: Model, personal: set[str]
) -> Iterator[tuple[Record, Record]]:
    """Yield each returned record with personal arrays, after the one that it answers.

    A record under a new key, such as control variates, may answer any received one.
    """
    for answer in model.records:
        own = [record for record in received.records if record.prefix == answer.prefix]
        names = [name for record in (*own, answer) for name in _list_flat_names(record)]
        if not personal.isdisjoint(names):
            yield from ((record, answer) for record in own or received.records)


def _pair_indices(record: Record, answer: Record) -> dict[str, str]:
    """Return the received array at each index of a list; nothing for named arrays.

    Indices with gaps are names: the app has omitted arrays, without renumbering.
    """
    indices = {i: name for name in answer.names if (i := read_index(name)) is not None}
    places = {i: name for name in record.names if (i := read_index(name)) is not None}
    if not places and is_list(answer.names):
        places = dict(enumerate(record.names))
    common = indices.keys() & places.keys()
    if common != set(range(len(common))):
        return {}
    return {answer.prefix + indices[i]: record.prefix + places[i] for i in common}


def _check_whole_list(
    sent: Arrays,
    returned: Arrays,
    record: Record,
    answer: Record,
    pairs: Mapping[str, str],
    personal: Collection[str],
) -> None:
    """Refuse a list that is too short, or whose shapes suggest that it has moved."""
    length = sum(read_index(n) is not None for n in record.names) or len(record.names)
    if len(pairs) < length:
        _refuse(f"a list of {len(pairs)} instead of {length} arrays", _RETURN_ALL)
    old = {name: _read_shape(sent[place]) for name, place in pairs.items()}
    new = {name: _read_shape(returned[name]) for name in pairs}
    own = {n for n, place in pairs.items() if n in personal or place in personal}
    resized = {name for name in pairs if old[name] != new[name]}
    # Each client may have a personal layer of its own size, or train a submodel.
    has_resized_layers = (
        any(len(old[name]) > 1 for name in resized)
        and all(len(old[name]) == len(new[name]) for name in resized)
        and all(np.less_equal(new[n], old[n]).all() for n in resized - own)
    )
    if not resized or (has_resized_layers and len(answer.names) <= len(record.names)):
        return
    shapes = {old[name] for name in own}
    for name in sorted(pairs.keys() - own):
        if new[name] in shapes or (name in resized and own & resized):
            found = f"a list of other shapes, in which {name!r} may be a personal array"
            _refuse(found, _RETURN_ALL)


def _read_shape(x: NDArray[Any]) -> tuple[int, ...]:
    """Return an array's shape; the length of serialized bytes does not count."""
    return (-1,) if is_opaque(x) else x.shape


def _check_namesakes(
    model: Model,
    shared: Arrays,
    patterns: Sequence[str],
    personal: Iterable[NDArray[Any]],
) -> None:
    """Refuse an array that has a personal name within another record."""
    shapes = {x.shape for x in personal}
    for record in model.records:
        for own, name in zip(record.names, _list_flat_names(record), strict=True):
            if name not in shared or not matches(own, patterns):
                continue
            # An index alone says little, since any list has it.
            if read_index(own) is None or shared[name].shape in shapes:
                pattern = next(p for p in patterns if matches(own, [p]))
                _refuse(
                    f"the personal name {own!r} in the record {record.key!r} too",
                    f"Omit that array, or add {record.prefix + pattern!r} to personal=",
                )


def _check_added(added: Arrays, personal: Arrays, kept: Arrays) -> None:
    """Refuse an array that was not received, unless it cannot be a personal one.

    ``personal`` are the received personal arrays, and ``kept`` the returned ones.
    """
    missing = [name for name in personal if name not in kept]
    sizes = {
        (x.size, x.dtype.kind): name for name, x in (*personal.items(), *kept.items())
    }
    for name, x in added.items():
        if missing:
            found = f"the new array {name!r}, but not the personal {missing[0]!r}"
            _refuse(found, _RETURN_ALL)
        if (other := sizes.get((x.size, x.dtype.kind))) is not None:
            _refuse(
                f"the new array {name!r} with the size of the personal {other!r}",
                "Omit the new array, or add it to personal=. To share it, include it "
                "in the model that the server sends",
            )
