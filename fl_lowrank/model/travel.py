"""How each array travels: one table before encoding, and one check after it.

Most arrays are compressed. The table, which docs/apps.md has in the same order, names
those that bear no loss by what they are (`ways_up`; for models `lossless_down` and what
clients report). Then the sender looks at what its own payload decodes to, and sends
again what that would harm (`checked_up`, `checked_down`). Such an array stays so.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from ..feedback import named
from ..sampling import Arrays, Entries, sample
from ..types import State
from ..wire import levels
from ..wire.payloads import Layout
from ..wire.requests import Request
from ..wire.ways import CODED, Travel, Way
from . import array_kinds as kinds
from .codec import ModelCodec
from .exact_arrays import is_exact, named_by, split_layout
from .replaced import replaced

#: Reasons that a client notes, since its next turns must know them from the start.
_NOTED = "changes", "positive", "uneven"
#: Reasons of clients to send arrays without loss that hold for the model as well.
_OF_MODELS = "positive", "moments", "squares", "symmetric"
#: Numbers of one sign arrive within this part of themselves. What an update lacks comes
#: later; but the update to a number that a client was sent too large could lead the
#: server's own below zero.
_MOST_OFF_UP, _MOST_OFF_DOWN = 0.5, 0.1


@dataclass(frozen=True)
class TrainedArrays:
    """The arrays of a reply, before and after training.

    Attributes
    ----------
    layout : Layout
        Of all arrays of the reply.
    before, after : Mapping
        These arrays. Those that were not received begin at zero, and personal ones
        count as unchanged.
    sent : Mapping
        Received arrays, without those that came back in another shape or dtype.
    received, beside : collection of str
        Names of all received arrays, and of those in records beside the model.
    """

    layout: Layout
    before: Arrays
    after: Arrays
    sent: Arrays
    received: Collection[str]
    beside: Collection[str]


def ways_up(
    arrays: TrainedArrays, request: Request, state: State
) -> tuple[Layout, dict[str, Way], State]:
    """Say how the arrays of a reply travel; the first row that fits an array decides.

    ``state`` holds what earlier turns have noted. Gives the layouts of the updates, the
    ways of all arrays that the request does not make exact, and notes for the next
    turn.
    """
    codec, chooses = ModelCodec(request.codec), request.reads >= levels.OWN_WAYS
    ruled = named_by(codec.patterns, arrays.layout)
    lossy, _ = split_layout(
        arrays.layout, request.exact, ruled if request.rules else ()
    )
    names = [name for name in lossy if name in arrays.sent]
    own, notes = replaced(names, arrays.before, arrays.after, state)
    bases = kinds.nearest(names, arrays.sent, arrays.after) if chooses else {}
    # Nothing can leave a sum of memories. Only a strategy that weighs replies itself
    # adds changes to its model; any other gets the mean of whole models.
    moves_out = chooses and not named(request.feedback).has_share
    adds = moves_out and request.unweighed and not request.zero_step

    ways = dict[str, Way]()
    for name, t in lossy.items():
        old, new = arrays.before[name], arrays.after[name]
        is_change = adds and bases.get(name) == "zero"
        why = "changes" if is_change else ""
        # Rules can compress new arrays, but none that was sent in another form.
        is_new = name not in arrays.sent and (
            name in arrays.received or name not in ruled
        )
        if chooses and (is_new or kinds.is_infinite(old, new)):
            way = Way("exact")
        elif name in ruled:
            travel: Travel = "ruled" if is_exact(name, t.dtype) else "coded"
            way = Way(travel, why or ("ruled" if name in own else ""), is_change)
        elif is_change:  # where zeros leave the model as it is, and prune nothing
            way = Way("coded", why, is_change)
        elif bases.get(name) == "other":
            way = Way("exact", "other")
        elif chooses and kinds.is_no_update(old, new):
            way = Way("exact")
        elif name in own:
            way = Way("exact" if moves_out else "lossless", "own")
        elif f"positive/{name}" in state and kinds.is_positive(old):
            way = Way("lossless", "positive")
        # Control variates begin at zero: nothing tells yet how they are answered.
        elif name in arrays.beside and not old.any():
            way = Way("lossless")
        else:
            way = CODED
        ways[name] = way
    lossy = {name: t for name, t in lossy.items() if ways[name].travel != "exact"}
    rest = [name for name in lossy if not ways[name].why]
    for name, why in kinds.statistics(rest, arrays.before, arrays.after).items():
        if name not in ruled:
            ways[name] = Way("lossless", why)
    for name in _by_common_step(ways, codec):
        if f"uneven/{name}" in state:
            ways[name] = _uneven(ways[name], arrays.before[name])
    return lossy, ways, notes


def lossless_down(model: Arrays, *, is_first: bool) -> Iterator[str]:
    """Name the arrays of a model that bear no loss, by their own numbers.

    Before any reply reports, those of one sign may be such, too.
    """
    for name, x in model.items():
        if (is_first and kinds.has_one_sign(x)) or kinds.is_no_weight(x):
            yield name


@dataclass
class Reports:
    """What replies say of arrays that bear no loss; the server has only one model."""

    _counts: Counter[str] = field(default_factory=Counter)
    _replaced: set[str] = field(default_factory=set)
    _num_replies: int = 0

    def add(self, ways: Mapping[str, Way], known: Collection[str]) -> None:
        """Note the ways of a reply; ``known`` are the arrays of the model."""
        for name, way in ways.items():
            if way.why == "own" and name in known:
                # That takes a client several turns to see, so few may know it.
                self._replaced.add(name)
            is_best = way.why == "other"  # of several models
            if way.why in _OF_MODELS or (way.travel == "exact" and not is_best):
                self._counts[name] += 1
        self._num_replies += 1

    def agreed(self) -> set[str]:
        """Name what most replies since the last call report: one alone may be wrong."""
        most = {name for name, n in self._counts.items() if 2 * n > self._num_replies}
        self._counts.clear()
        self._num_replies = 0
        return most | self._replaced


def checked_up(
    arrays: TrainedArrays,
    ways: Mapping[str, Way],
    codec: ModelCodec,
    reconstruct: Callable[[str], NDArray[Any]],
    sample_residual: Callable[[str], Entries | None],
) -> tuple[dict[str, Way], State]:
    """Check a client's payload; arrays that it harms get other ways.

    Gives all ways, and what the next turn must know of them. Signs count where all
    numbers were above zero: arrays with zeros are clamped, and the server keeps them in
    their range. A rule is obeyed even if it does harm, of which the server's log tells.

    Parameters
    ----------
    arrays, ways, codec
        The arrays, and how they were encoded.
    reconstruct : callable
        Returns an array as the server would decode it.
    sample_residual : callable
        Returns a `sample` of an array's residual, or None if the client keeps none.
    """
    ruled, harmed = named_by(codec.patterns, ways), dict[str, Way]()
    stepped = _by_common_step(ways, codec)
    for name, way in ways.items():
        old, new = arrays.before[name], arrays.after[name]
        if name in ruled:
            may_fall = kinds.is_positive(old) or kinds.is_positive(new)
            is_open = way.travel != "exact" and not way.why
            if is_open and may_fall and kinds.leaves_range(new, reconstruct(name)):
                harmed[name] = replace(way, why="ruled")
        elif (
            way == CODED
            and kinds.is_positive(old)
            and kinds.leaves_sign(new, reconstruct(name), _MOST_OFF_UP)
        ):
            harmed[name] = Way("lossless", "positive")
        elif (
            name in stepped
            and (residual := sample_residual(name)) is not None
            and kinds.is_uneven(sample(new), residual)
        ):
            harmed[name] = _uneven(way, old)
    ways = {**ways, **harmed}
    noted = (f"{way.why}/{name}" for name, way in ways.items() if way.why in _NOTED)
    return ways, dict.fromkeys(noted, torch.zeros(1))


def checked_down(model: Arrays, arrives: Arrays) -> dict[str, Way]:
    """Check the payload of a model; give new ways for the arrays that it harms."""
    harmed = dict[str, Way]()
    for name, x in model.items():
        with np.errstate(invalid="ignore"):  # of infinite numbers
            lacking = sample(x) - sample(arrives[name])
        if kinds.leaves_sign(x, arrives[name], _MOST_OFF_DOWN):
            harmed[name] = Way("lossless", "positive")
        elif kinds.is_uneven(sample(x), lacking):
            harmed[name] = Way("relative", "uneven")
    return harmed


def _by_common_step(ways: Mapping[str, Way], codec: ModelCodec) -> set[str]:
    """Name arrays that may leave the common step; a size alone has to be kept."""
    if codec.common is None or codec.common.nmse is None:
        return set()
    ruled = named_by(codec.patterns, ways)
    return {n for n, way in ways.items() if way.travel == "coded"} - ruled


def _uneven(way: Way, before: NDArray[Any]) -> Way:
    """Send each entry by its own size.

    What was sent as zeros may be asked for this once, as statistics of features are. So
    it comes back without loss.
    """
    return replace(way, travel="relative" if before.any() else "lossless", why="uneven")
