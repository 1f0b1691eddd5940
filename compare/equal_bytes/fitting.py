"""Fit a row's ``?`` to its size, and correct the value if the row's runs miss."""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace

from fl_lowrank.errors import CompressionError, SettingError
from fl_lowrank.runtime.user_modules import describe_error
from fl_lowrank.strategies.reporting.formatting import format_size
from fl_lowrank.tools.fitting import fit_size
from fl_lowrank.tools.fitting.fit import TOLERANCE
from fl_lowrank.wire.payloads import layout_of

from ..feedback import NO_FEEDBACK, describe_fallback, is_refused
from .pilot import Pilot

#: One correction suffices, unless the size depends much on the course of training.
_MAX_REPEATS = 3
NOTHING_FITTED = "--uplink-bytes: no row has been fitted; choose another size"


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
    feedback : str
        The row's error feedback, if the usual one refuses the fitted compressor.
    """

    method: str
    target: float
    spec: str = ""
    value: float = 0
    missed: Sequence[tuple[float, float]] = ()
    is_final: bool = False
    failure: str = ""
    feedback: str = ""

    def is_missed_by(self, size: float) -> bool:
        """Return whether a mean message is too far from the target."""
        return abs(size / self.target - 1) > TOLERANCE

    def describe_failure(self, method: str) -> str:
        """Say in a paper's words that the row is missing, given its method's name."""
        size = format_size(round(self.target))
        return f"{method} could not reach a message size of {size}."

    def describe_miss(self, name: str, size: float) -> Iterator[str]:
        """Yield a note if the row with this name does not have its size."""
        if self.is_missed_by(size):
            miss = size / self.target - 1
            yield f"{name}: the messages miss that size by {miss:+.0%}."


@dataclass(frozen=True)
class RowFitter:
    """Chooses the values of rows that train alike.

    Attributes
    ----------
    get_pilot : callable
        Returns the pilot; it is only called if a value is needed.
    count_messages : callable
        Returns how many updates a client sends in a run, once the pilot has run.
    announce : callable
        Shows a line to the user.
    feedback : str
        The rows' error-feedback method, if it is not the pilot's.
    keeps_feedback : bool
        Whether the user has chosen that method, so that no row may run without it.
    """

    get_pilot: Callable[[], Pilot]
    count_messages: Callable[[], float]
    announce: Callable[[str], None]
    feedback: str = ""
    keeps_feedback: bool = False

    def fit(self, name: str, method: str, target: float) -> RowFit:
        """Return the first fit of the row with this name, which may have failed."""
        fit = self._search(RowFit(method, target))
        if fit.spec:
            self.announce(f"Fitted {name}: {fit.spec}")
        else:
            self.announce(f"Warning: {fit.failure} The row is omitted.")
        return fit

    def correct(self, fit: RowFit, size: float) -> RowFit:
        """Check a row that has sent `size`; it repeats unless the result is final."""
        if fit.is_missed_by(size) and len(fit.missed) < _MAX_REPEATS:
            new = self._search(replace(fit, missed=[*fit.missed, (fit.value, size)]))
            if new.failure:
                self.announce(f"Warning: {new.failure}")
            # An integer may return to an earlier value, if that has come nearer.
            elif new.value != fit.value:
                self.announce(
                    f"{fit.spec} sent {size:,.0f} bytes instead of {fit.target:,.0f}; "
                    f"repeating the row with {new.spec}."
                )
                return new
        return replace(fit, is_final=True)

    def _search(self, fit: RowFit) -> RowFit:
        """Choose the value of a row, from the pilot and the runs that have missed."""
        pilot = self.get_pilot()
        feedback = fit.feedback or self.feedback or pilot.feedback
        found = self._search_with(fit, feedback)
        if found.spec or self.keeps_feedback or feedback == NO_FEEDBACK:
            return found
        # The size may need a value that the error feedback refuses.
        plain = self._search_with(replace(fit, feedback=NO_FEEDBACK), NO_FEEDBACK)
        if plain.spec:
            if not is_refused(plain.spec, feedback, layout_of(pilot.updates[0][0])):
                return found
            self.announce(describe_fallback(plain.spec))
        return plain

    def _search_with(self, fit: RowFit, feedback: str) -> RowFit:
        pilot = self.get_pilot()
        try:
            found = fit_size(
                fit.method,
                pilot.updates,
                fit.target,
                feedback=feedback,
                num_rounds=max(round(self.count_messages()), 1),
                overhead=pilot.overhead,
                observed=fit.missed,
            )
        except CompressionError as error:
            return RowFit(fit.method, fit.target, failure=f"{error}.")
        except Exception as error:  # from the user's compressor, for every value
            raise SettingError(f"{fit.method}: {describe_error(error)}.") from error
        return replace(fit, spec=found.spec, value=found.value)


def describe_downlinks(sizes: Sequence[tuple[object, float]]) -> Iterator[str]:
    """Yield a note if rows with one target differ in their downlink's bytes.

    `sizes` has a pair for each fitted row: what it shares with the rows that it is
    compared with, such as its target, and its downlink's bytes.
    """
    ratio = max((a / b for x, a in sizes for y, b in sizes if x == y and b), default=1)
    if ratio > 1 + TOLERANCE:
        yield (
            f"Only the uplink has equal bytes: at one size, a row's downlink is "
            f"{ratio:.2f} times another's. For equal downlinks, pass --downlink none, "
            "or a compressor of a fixed size."
        )
