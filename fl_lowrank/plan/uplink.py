"""Gathers the facts about the arrays of a client's reply, and plans each array."""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import numpy as np
from numpy.typing import NDArray

from ..sampling import Arrays, Entries
from . import relations, values
from .facts import NameFacts, Patterns, UplinkFacts
from .findings import Finding, Findings, find_added, find_recomputed, identify_arrays
from .rules import ArrayPlan, Mode, Reason, plan_array, plan_by_name
from .small_arrays import is_tiny, select_smallest


@dataclass(frozen=True)
class TrainedArrays:
    """The arrays of a reply, before and after training.

    Attributes
    ----------
    received : Mapping
        All arrays of the request.
    before, after : Mapping
        The reply's arrays, named after their sources. Arrays that were not received
        start at zero, and personalized arrays count as unchanged.
    matched : collection of str
        The arrays that were received, with the same shape and dtype.
    auxiliary : collection of str
        The arrays that were received in records other than the model's.
    copies, masked : collection of str
        See `UplinkFacts`.
    rounded : collection of str
        The arrays that the client has trained in a narrower dtype.
    """

    received: Arrays
    before: Arrays
    after: Arrays
    matched: Collection[str]
    auxiliary: Collection[str] = ()
    copies: Collection[str] = ()
    masked: Collection[str] = ()
    rounded: Collection[str] = ()


@dataclass(frozen=True)
class UplinkSettings:
    """What a request allows the plans to do.

    Attributes
    ----------
    patterns : Patterns
        The settings that select arrays by name.
    has_error_target : bool
        See `UplinkFacts`.
    target_bytes : callable
        Returns the size target for arrays of so many bytes; 0 if there is none.
    allows_exact : bool
        Whether the server accepts exact arrays other than those that it expects.
    keeps_updates : bool
        Whether the server's feedback state needs an update of each array in every
        round, because nothing can be removed from that state.
    is_summed : bool
        Whether the server has an update only within the sum of that state.
    shared : collection of str
        The arrays for which that state has a vector of this client.
    shows_replies : bool
        Whether the strategy sees each reply, and not only their mean.
    takes_corrections, takes_kept : bool
        See `ArrayFacts` and `UplinkFacts`.
    allows_deltas : bool
        Whether the strategy may add replies to its model, instead of averaging them.
    allows_renaming : bool
        Whether an array may be sent under the name of the array that it derives from.
    """

    patterns: Patterns
    has_error_target: bool = False
    target_bytes: Callable[[int], float] = lambda _: 0.0
    allows_exact: bool = True
    keeps_updates: bool = False
    is_summed: bool = False
    shared: Collection[str] = ()
    shows_replies: bool = False
    takes_corrections: bool = True
    takes_kept: bool = True
    allows_deltas: bool = False
    allows_renaming: bool = True


class UplinkPlanner:
    """Plans the arrays of one reply.

    Parameters
    ----------
    arrays : TrainedArrays
        The arrays before and after training.
    settings : UplinkSettings
        What the request allows.
    last : Mapping
        The valid findings of the client's last update.

    Attributes
    ----------
    plans : dict
        The plan of each array of the reply.
    """

    def __init__(
        self, arrays: TrainedArrays, settings: UplinkSettings, last: Findings
    ) -> None:
        self._arrays = arrays
        self.settings = settings
        patterns = settings.patterns
        self._expected = {
            name: plan_by_name(NameFacts(name, x.dtype.kind == "f", patterns))
            for name, x in arrays.after.items()
        }
        names = [
            name
            for name, plan in self._expected.items()
            if name in arrays.matched and plan.mode is not Mode.EXACT
        ]
        self._old, self._new = old, new = [
            relations.sample_floats({name: side[name] for name in names})
            for side in (arrays.before, arrays.after)
        ]
        deltas = set[str]()
        if settings.allows_deltas:
            deltas = relations.find_deltas(
                old, new, find_added(old, last), are_likely=settings.shows_replies
            )
        deltas.difference_update(arrays.copies, arrays.masked)
        others = {name: sample for name, sample in new.items() if name not in deltas}
        known = [n for n, finding in last.items() if finding.reason is Reason.MOMENTS]
        squares = relations.find_squares(others)
        free = {
            n: x
            for n, x in others.items()
            if not (n in squares or patterns.is_named(n))
        }
        moments = relations.find_moments(old, free, known)
        companions = relations.find_companions(
            {name: x.shape for name, x in arrays.after.items()}
        )
        weights = {x.entries.tobytes() for n, x in new.items() if n not in companions}
        # A server may add up a control variate's deltas. If one were coded against the
        # received array, the sum would also collect the errors of the downlink.
        deltas |= {
            name
            for name in companions & free.keys() - moments
            if settings.allows_deltas
            and new[name].entries.tobytes() not in weights  # as a tied weight is
            and not relations.is_derived(old[name], new[name])
            and not values.has_one_sign(new[name].entries)
        }.difference(arrays.copies, arrays.masked)
        others = {name: sample for name, sample in others.items() if name not in deltas}
        recomputed = find_recomputed(old, others, last)
        # A finding about values says nothing about a delta, and the reverse.
        previous = {n: f.reason for n, f in last.items() if f.is_delta == (n in deltas)}
        changed = {
            name: x
            for name, x in arrays.after.items()
            if name in new
            and (
                x.any()
                if name in deltas
                else not values.is_equal(x, arrays.before[name])
            )
        }
        size = settings.target_bytes(sum(x.nbytes for x in changed.values()))
        smallest = select_smallest(changed, size * settings.has_error_target)
        compresses_short = is_tiny(arrays.received) and not settings.has_error_target
        self._facts = {
            name: UplinkFacts(
                name,
                x.dtype.kind == "f",
                patterns,
                values=x,
                received=arrays.before[name],
                is_named=patterns.is_named(name),
                previous=previous.get(name),
                is_companion=name in companions,
                is_new=name not in arrays.received,
                is_reshaped=name in arrays.received and name not in arrays.matched,
                is_auxiliary=name in arrays.auxiliary,
                is_delta=name in deltas,
                is_copy=name in arrays.copies,
                is_masked=name in arrays.masked,
                is_moment=name in moments,
                is_square=name in squares,
                is_unchanged=name in new and name not in changed,
                is_smallest=name in smallest,
                compresses_short=compresses_short,
                is_visible=settings.shows_replies,
                is_summed=settings.is_summed,
                is_recomputed=name in recomputed,
                takes_corrections=settings.takes_corrections,
                takes_kept=settings.takes_kept,
                has_error_target=settings.has_error_target,
            )
            for name, x in arrays.after.items()
        }
        self._first_reasons = dict[str, Reason]()
        self.plans = {name: self._plan(facts) for name, facts in self._facts.items()}

    def _plan(self, facts: UplinkFacts) -> ArrayPlan:
        """Apply the rules, and fall back to an update where the server needs one."""
        plan = plan_array(facts, self._first_reasons.get(facts.name))
        self._first_reasons.setdefault(facts.name, plan.reason)
        settings, expected = self.settings, self._expected[facts.name]
        if plan.mode is not Mode.EXACT or expected.mode is Mode.EXACT:
            return plan
        is_recomputed = plan.reason is Reason.RECOMPUTED
        # The server would add the client's vector to an exact array.
        is_shared = (
            facts.is_summed
            and facts.name in self._new
            and facts.name in settings.shared
        )
        if (is_shared and plan.reason is not Reason.INFINITE) or (
            is_recomputed and (settings.keeps_updates or not settings.allows_exact)
        ):
            return ArrayPlan(Mode.LOSSLESS, plan.reason, facts.name)
        return plan if settings.allows_exact else expected

    def review(
        self,
        decode: Callable[[str], NDArray[Any]],
        sample_error: Callable[[str], Entries | None],
        *,
        exceeds_error_limit: bool,
        exceeds_plain_size: bool,
    ) -> None:
        """Plan again, now that the update is encoded; see `UplinkFacts`."""
        for name, plan in self.plans.items():
            if plan.mode is Mode.COMPRESSED or (
                exceeds_plain_size and plan.mode is not Mode.EXACT
            ):
                facts = replace(
                    self._facts[name],
                    decode=partial(decode, name),
                    sample_error=partial(sample_error, name),
                    exceeds_error_limit=exceeds_error_limit,
                    exceeds_plain_size=exceeds_plain_size,
                )
                self.plans[name] = self._plan(facts)

    def is_delta(self, name: str) -> bool:
        """Return whether an array holds a delta instead of new values."""
        return self._facts[name].is_delta

    def list_unexpected(self) -> dict[str, ArrayPlan]:
        """Return the plans that the server cannot infer from the names."""
        return {n: plan for n, plan in self.plans.items() if plan != self._expected[n]}

    def list_models(self) -> list[str]:
        """Return the arrays with values that other clients may send as updates."""
        return [
            name
            for name, facts in self._facts.items()
            if self._expected[name].mode is not Mode.EXACT and not facts.is_delta
        ]

    def collect_findings(self) -> dict[str, Finding]:
        """Return what the client's next update needs to know about the arrays."""
        identities = identify_arrays(self._arrays.received)
        return {
            name: Finding(
                identities[name],
                self.plans[name].reason,
                self._facts[name].is_delta,
                self._facts[name].is_recomputed,
                np.stack((self._old[name].entries, new.entries)),
            )
            for name, new in self._new.items()
        }
