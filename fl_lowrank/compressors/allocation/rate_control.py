"""Finds the quantization step at which a message meets its size and error targets.

The search runs on estimates, which are calibrated with the last message, so a usual
message is encoded once. If it misses its target, it calibrates the estimates for the
next attempt. After a near miss, only some of its shards are encoded again.
"""

import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np

from ...sampling import GOLDEN
from ...types import Payload
from .entry_costs import DEAD_ZONES, Floats
from .joint_payload import is_empty
from .joint_quantizer import JointQuantizer

type Limits = tuple[float, float]  # the finest and the coarsest step

#: Accepted fractions of the requested size and of the requested error.
SIZE_ACCEPTED = 0.95
_ERROR_ACCEPTED = 0.85
#: If the NMSE would exceed this, a message may grow even beyond `Target.most`.
MAX_TOLERABLE_NMSE = 0.5
#: Finest step, in root mean squares. Its NMSE of 1e-9 matches the rounding error that
#: a small update of a float32 model already has.
_MIN_STEP_IN_RMS = 1e-4
_TINY_NMSE = 1e-12
#: A given step changes by at most this factor, since an update of rank 1 cannot fill a
#: larger message at any step.
_MAX_STEP_CHANGE = 4.0
#: A given step changes only until its miss is this small.
_NEAR_MISS = 0.6
#: Steps within this factor may be mixed in one message.
_SIMILAR = 1.25
#: A plan suits the steps within this factor of its own.
_PLAN_RANGE = 1.5
#: A search ends if it has narrowed the step down to this factor.
_EQUAL = 1.01
_ATTEMPTS = 12
#: So many attempts follow the estimates. The others bisect.
_GUIDED_ATTEMPTS = 4
_GRID_SIZE = 7  # steps that are estimated at a time
_MAX_CALIBRATION = 4.0
#: Even without calibration, a size rarely exceeds its estimate by this factor.
_ESTIMATE_MARGIN = 1.25


@dataclass(frozen=True)
class Target:
    """The sizes that a message should have, and the error that it must not exceed.

    Attributes
    ----------
    low, high : float
        The range of sizes in bytes; 0 without a size target.
    nmse : float
        The error for which a message exceeds ``high``; 0 without an error target.
    most : float
        The size that a message exceeds only for `max_nmse`; 0 for no limit.
    may_fall_short : bool
        Whether a message may stay below ``low`` if a second attempt does too. The size
        jumps where a matrix starts to send entries, so the range may be out of reach.
    tolerable_nmse : float
        The error up to which ``most`` overrides ``nmse``.
    near_most : float
        The size that counts as having reached ``most``; 0 for `SIZE_ACCEPTED` of it.
    """

    low: float = 0.0
    high: float = 0.0
    nmse: float = 0.0
    most: float = 0.0
    may_fall_short: bool = False
    tolerable_nmse: float = MAX_TOLERABLE_NMSE
    near_most: float = 0.0

    @property
    def max_nmse(self) -> float:
        """The error that no message may exceed."""
        return max(self.nmse or math.inf, self.tolerable_nmse if self.most else 0.0)

    def compute_miss(self, size: Floats, nmse: Floats) -> Floats:
        """Return more than 1 if the step is too coarse, less than -1 if too fine."""

        def locate(x: Floats, low: float, high: float) -> Floats:
            return 2.0 * np.log(x / low) / math.log(high / low) - 1.0

        misses = [-locate(size, self.low, self.high)] if self.high else []
        if self.nmse:
            misses.append(locate(nmse, _ERROR_ACCEPTED * self.max_nmse, self.max_nmse))
        if self.most:
            near_most = self.near_most or SIZE_ACCEPTED * self.most
            by_size = -locate(size, near_most, self.most)
            by_error = locate(nmse, _ERROR_ACCEPTED * self.nmse, self.nmse)
            misses.append(np.minimum(by_size, by_error))
        found: Floats = np.max(misses, axis=0)
        return found


class EncodedShard[Written](NamedTuple):
    """A shard as `RateControl` has had it written, with its step, bytes and NMSE."""

    written: Written
    step: float
    size: int
    nmse: float
    is_empty: bool


class RateControl[Written]:
    """Encodes the shards of a message so that together they meet a target.

    Parameters
    ----------
    shards : sequence of JointQuantizer
        One or more shards.
    write : callable
        Serializes the payload of the shard with an index; returns it with its size.
    map_shards : callable
        Like `map`; it may use threads.

    Attributes
    ----------
    results : dict
        The encoded shards, by index.
    rms : float
        The root mean square of all entries.
    calibration : ndarray
        The last size and error, divided by their estimates; zeros if they are unknown.
    """

    def __init__(
        self,
        shards: Sequence[JointQuantizer],
        write: Callable[[int, Payload], tuple[Written, int]],
        map_shards: Callable[..., Iterable[Any]] = map,
    ) -> None:
        self.shards = shards
        self._write = write
        self._map = map_shards
        self.results = dict[int, EncodedShard[Written]]()
        self.calibration = np.zeros(2)
        top = max(shard.rms for shard in shards) or 1.0
        energies = np.array([s.numel * (s.rms / top) ** 2 for s in shards])
        self.rms = top * math.sqrt(energies.sum() / (sum(s.numel for s in shards) or 1))
        shares = energies / (energies.sum() or 1.0)
        #: The weight of each shard in the size and in the NMSE of the message.
        self._weights = np.stack([np.ones(len(shards)), shares], axis=1)
        self._open = self._all = list(range(len(shards)))  # the shards to encode
        self._factors = np.ones((len(shards), 2))  # the calibration of each shard
        finest, coarsest = zip(*(shard.step_range for shard in shards), strict=True)
        self.finest = max(min(finest), _MIN_STEP_IN_RMS * self.rms)
        self._coarsest = max(coarsest)
        self._target = Target()
        self._planned_step = 0.0
        self._slack = 0.0  # the estimated miss at which a step is good enough

    @property
    def size(self) -> int:
        """The bytes of the encoded shards."""
        return sum(result.size for result in self.results.values())

    @property
    def step(self) -> float:
        """The mean step of the encoded shards, weighted by their sizes."""
        total = self.size
        return sum(r.size / total * r.step for r in self.results.values())

    def encode_at(self, step: float) -> None:
        """Encode all shards with a step."""
        self._open = self._all
        self._plan_fully(step)
        self._encode(step)

    def encode_at_least(self, low: float, high: float, step: float) -> None:
        """Encode with a step, or with a finer one that takes low to high bytes."""
        self._plan_fully(step)
        estimated_size = self._estimate(np.array([step]))[:, 0].sum()
        if _ESTIMATE_MARGIN * estimated_size >= low:
            self._encode(step)
            if self.size >= low:
                return
        self._coarsest = _clamp(step, (self.finest, self._coarsest))
        self.encode_to(Target(low, high, may_fall_short=True), step, is_given=False)

    def encode_to(self, target: Target, step: float, *, is_given: bool) -> None:
        """Search from a step, which is changed as little as possible if it is given."""
        limits = (self.finest, self._coarsest)
        self._target = target
        self._open = self._all
        step = _clamp(step, limits)
        if is_given:
            limits = _surround(step, limits, _MAX_STEP_CHANGE)
        self._slack = _NEAR_MISS if is_given else 0.0
        if self.calibration.all():
            self._factors[:] = self.calibration
        if not (is_given and self._try_step(step)):
            step = self._solve_and_plan(step, limits)
        self._encode(step)
        self._calibrate()
        self._correct(step, limits)
        if self._measure()[1] > target.max_nmse:
            self.encode_at(self.finest)
        elif not is_given and all(x.is_empty for x in self.results.values()):
            peak = max(shard.peak for shard in self.shards)
            self.encode_at(0.99 * peak / max(DEAD_ZONES))  # sends the largest entry

    def shrink_to(self, low: float, high: float, nmse: float) -> None:
        """Shrink a larger message to low to high bytes, as far as an error allows."""
        results, (old_size, old_nmse) = dict(self.results), self._measure()
        if old_size > high and old_nmse < _ERROR_ACCEPTED * nmse:
            self.encode_to(Target(low, high, nmse), self.step, is_given=False)
            if self.size > old_size:
                self.results = results

    def _try_step(self, step: float) -> bool:
        """Plan for a step; return False if calibrated estimates say that it misses."""
        self._plan_fully(step)
        if not self.calibration.all():
            return True
        each = self._estimate(np.array([step]))[..., 0] * self._factors
        return bool(abs(self._target.compute_miss(*each.sum(axis=0))) <= self._slack)

    def _correct(self, step: float, limits: Limits) -> None:
        """Encode again until the message meets the target; keep the best attempt."""
        target = self._target
        fine = 0.0
        coarse = math.inf
        best = (True, True, math.inf), self.results
        for attempt in range(1, _ATTEMPTS + 1):
            size, nmse = self._measure()
            miss = float(target.compute_miss(size, nmse))
            # Too large an error is worst, and then too large a message.
            faults = nmse > target.max_nmse, miss < -1.0, abs(miss)
            best = min(best, (faults, dict(self.results)), key=lambda pair: pair[0])
            if self._open is self._all:
                fine, coarse = (fine, step) if miss > 0.0 else (step, coarse)
            ends = max(fine, limits[0]), min(coarse, limits[1])
            if abs(miss) <= 1.0 or ends[1] <= _EQUAL * ends[0] or attempt == _ATTEMPTS:
                break
            if target.may_fall_short and attempt > 1 and size < target.low:
                break
            self._open = self._all
            last = step
            if attempt < _GUIDED_ATTEMPTS:
                step = self._solve(step, ends, is_planned=True)
            change = abs(math.log(step / last)) / math.log(_SIMILAR)
            if attempt == 1 and change > 1.0:
                step = self._solve_and_plan(last, limits)
                fine = 0.0
                coarse = math.inf
            elif attempt == 1 and self._open_fraction(change):
                step = self._solve(step, _surround(last, ends), is_planned=True)
            elif change > 2.0 or not fine < step < coarse:
                # The estimates do not help: find both ends, then bisect.
                reach = _SIMILAR ** (2.0 ** max(attempt - _GUIDED_ATTEMPTS, 0))
                step = _clamp(last / reach if miss > 0.0 else last * reach, limits)
                if fine and coarse < math.inf:
                    step = math.sqrt(fine) * math.sqrt(coarse)
            if step != _clamp(step, _surround(self._planned_step, limits)):
                self._plan_fully(step)
            self._encode(step)
            self._calibrate()
        self.results = best[1]

    def _open_fraction(self, fraction: float) -> bool:
        """Select shards with a fraction of the size and the error; False if all.

        They are spread over the model, and oversized shards come last.
        """
        usual = 2.0 * np.median([shard.numel for shard in self.shards])
        order = sorted(
            self._all, key=lambda i: (self.shards[i].numel > usual, i * GOLDEN % 1.0)
        )
        totals = np.cumsum([self._measure([i]) for i in order], axis=0)
        count = 1 + (totals < fraction * totals[-1]).any(axis=1).sum()
        self._open = order[:count] if count < len(order) else self._all
        return self._open is not self._all

    def _solve_and_plan(self, step: float, limits: Limits) -> float:
        """Plan the shards for the step that meets the target; return that step."""
        while self._plan(step := self._solve(step, limits, is_planned=False)):
            pass
        return self._solve(step, _surround(step, limits), is_planned=True)

    def _solve(self, step: float, limits: Limits, *, is_planned: bool) -> float:
        """Return the nearest step at which the estimates meet the target."""
        closed = self._measure({*self._all} - {*self._open})[:, None]

        def compute_misses(steps: Floats) -> Floats:
            each = self._estimate(steps, is_planned=is_planned)
            total = (each * self._factors[self._open, :, None]).sum(axis=0) + closed
            return self._target.compute_miss(*total)

        low, high = np.log(limits)
        grid = np.linspace(-1.0, 1.0, _GRID_SIZE)
        width = math.log(_SIMILAR)
        logs = (math.log(step) + width * grid).clip(low, high)
        misses = compute_misses(np.exp(logs))
        if abs(miss := misses[_GRID_SIZE // 2]) <= self._slack:
            return step
        sign = np.sign(miss)
        # Walk towards the target, then narrow down the interval that contains it.
        away = slice(_GRID_SIZE // 2, None, -int(sign))
        logs = logs[away]
        misses = sign * misses[away] - self._slack
        while True:
            k = int((misses <= 0.0).argmax())
            if not k and logs[-1] in (low, high):
                return limits[int(logs[-1] == high)]
            if k and abs(logs[k] - logs[k - 1]) < width / 2.0:
                return math.exp(np.interp(0.0, misses[[k, k - 1]], logs[[k, k - 1]]))
            end = logs[k] if k else logs[-1] - sign * 16.0 * width
            logs = np.linspace(logs[k - 1], end, _GRID_SIZE).clip(low, high)
            misses = sign * compute_misses(np.exp(logs)) - self._slack

    def _estimate(self, steps: Floats, *, is_planned: bool = True) -> Floats:
        """Estimate what each open shard adds to the size and the NMSE, at each step."""
        each = [
            self.shards[i].estimate(steps, is_planned=is_planned) for i in self._open
        ]
        return np.maximum(each * self._weights[self._open, :, None], _TINY_NMSE)

    def _measure(self, indices: Iterable[int] | None = None) -> Floats:
        """Return what encoded shards add to the size and the NMSE; by default, all."""
        total = np.zeros(2)
        for i in self._all if indices is None else indices:
            total += self._weights[i] * (self.results[i].size, self.results[i].nmse)
        return total.clip(_TINY_NMSE)

    def _calibrate(self) -> None:
        """Compare the shards that were encoded last with their estimates."""
        step = self.results[self._open[0]].step
        actual = np.array([self._measure([i]) for i in self._all])
        estimates = self._estimate(np.array([step]))[..., 0]
        self._factors[self._open] = actual[self._open] / estimates
        overall = actual.sum(axis=0) / (actual / self._factors).sum(axis=0)
        self.calibration = overall.clip(1.0 / _MAX_CALIBRATION, _MAX_CALIBRATION)

    def _plan_fully(self, step: float) -> None:
        while self._plan(step):
            pass

    def _plan(self, step: float) -> bool:
        self._planned_step = step
        return any([*self._map(lambda shard: shard.plan(step), self.shards)])

    def _encode(self, step: float) -> None:
        def encode(i: int) -> EncodedShard[Written]:
            payload, nmse = self.shards[i].quantize(step)
            written, size = self._write(i, payload)
            return EncodedShard(written, step, size, nmse, is_empty(payload))

        self.results.update(zip(self._open, self._map(encode, self._open), strict=True))


def _clamp(step: float, limits: Limits) -> float:
    return min(max(step, limits[0]), limits[1])


def _surround(step: float, limits: Limits, factor: float = _PLAN_RANGE) -> Limits:
    """Return the part of the limits that is within a factor of a step."""
    return _clamp(step / factor, limits), _clamp(step * factor, limits)
