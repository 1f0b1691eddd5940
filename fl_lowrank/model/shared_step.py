"""Finds one `Waterfill` quantization step for all shards of a group of tensors.

A search over the whole group would encode it up to ten times. Instead, the step is the
server's, or is searched on one or two shards and corrected by the ratio that the last
message showed. All shards are encoded once with that step. If the message then misses
its size or error target, shards are encoded again with a somewhat different step until
the difference is made up, so the guarantees of `Waterfill` hold for the group. Only a
step that was far off makes a second pass over all shards.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from statistics import geometric_mean, median
from typing import NamedTuple

import torch
from torch import Tensor

from ..compressors.allocation import waterfill as wf
from ..compressors.allocation.joint_quantizer import JointQuantizer
from ..compressors.allocation.waterfill import STEP, Waterfill
from ..compressors.quantization.sparse_dithering import MIN_ERROR
from ..sampling import GOLDEN
from ..types import Payload, State
from ..wire.framing import seal
from .parts import Part
from .shards import Progress, map_shards, shard_bytes

#: State key of the last step divided by the step that its sample suggested.
_BIAS = "bias"
_MAX_BIAS = 4.0
_TWO_SAMPLES_FROM = 8  # number of shards from which two are sampled
#: Range of the difference between the log steps of one message's shards. Steps that
#: differ this little cost almost no accuracy.
_MIN_SPREAD, _MAX_SPREAD = 0.15, 0.3
_TOLERANCE = 0.01  # a correction ends this close to its aim, in log size or log error
_NUM_BATCHES = 16  # a correction checks the message after each batch of shards
#: Fraction by which a search may change the size or error of a shard.
_MAX_REVISION = 0.25
_MAX_PASSES = 6
#: Initial value and range of the slope of log size or log error against log step.
_SLOPE, _MIN_SLOPE, _MAX_SLOPE = 1.5, 0.25, 8.0
_MAX_JUMP = math.log(30.0)  # of the log step between two passes


class Shard(NamedTuple):
    """Tensors that share one payload.

    Attributes
    ----------
    load : callable
        Returns the tensors.
    write : callable
        Serializes their payload.
    numel, num_bytes : int
        Their number of entries, and their uncompressed size.
    energy : float
        Their squared norm.
    """

    load: Callable[[], Iterable[Tensor]]
    write: Callable[[Payload], Part]
    numel: int
    num_bytes: int
    energy: float


class _Result(NamedTuple):
    """An encoded shard with its step, and its squared error if that is needed."""

    part: Part
    step: float
    error: float


@dataclass(frozen=True)
class _Target:
    """The sizes that a message should have, and the error that it must not exceed.

    A message exceeds ``high`` bytes if the error requires that. Without a size target
    the sizes are 0, and without an error target ``nmse`` is infinite.
    """

    low: float = 0.0
    high: float = 0.0
    nmse: float = math.inf

    def size_miss(self, size: float) -> float:
        """Return the log of the factor by which the size should grow."""
        if not self.high:
            return -math.inf
        margin = wf.SIZE_TARGET / wf.SIZE_ACCEPTED
        aim = min(max(size, margin * self.low), wf.SIZE_TARGET * self.high)
        return math.log(aim / size)

    def error_miss(self, nmse: float) -> float:
        """Return the log of the factor by which the error should shrink."""
        if math.isinf(self.nmse):
            return -math.inf
        return math.log(max(nmse, MIN_ERROR**2) / (wf.ERROR_TARGET * self.nmse))

    def miss(self, size: float, nmse: float) -> float:
        """Return the miss that decides; positive if the step should be finer."""
        return max(self.size_miss(size), self.error_miss(nmse))

    def accepts(self, size: float, nmse: float) -> bool:
        """Return whether a message meets the target."""
        is_needed = size <= self.high or nmse >= wf.ERROR_ACCEPTED * self.nmse
        is_free = not self.high and math.isinf(self.nmse)
        return is_free or (nmse <= self.nmse and size >= self.low and is_needed)


class ShardedEncoder:
    """Encodes the shards of a group so that together they meet its targets.

    Parameters
    ----------
    requested : Waterfill
        The compressor of the whole group; not one with a ``relative`` step.
    shards : sequence of Shard
        The shards.
    saves_time : bool
        See `JointQuantizer`.
    """

    def __init__(
        self, requested: Waterfill, shards: Sequence[Shard], *, saves_time: bool
    ) -> None:
        self._requested, self._shards, self._saves_time = requested, shards, saves_time
        self._numel = sum(shard.numel for shard in shards)
        self._progress = Progress("encoding", self._numel)
        self._energy = sum(shard.energy for shard in shards)
        self._num_bytes = sum(shard.num_bytes for shard in shards)
        self._limit = requested.asked_bytes(self._num_bytes)
        #: The sampled shards keep their singular components.
        self._sampled = dict[int, JointQuantizer]()
        self._results = dict[int, _Result]()
        # Corrections are spread over the model, and take oversized shards last.
        usual = 2.0 * median(shard.numel for shard in shards)
        order = {i: (s.numel > usual, i * GOLDEN % 1.0) for i, s in enumerate(shards)}
        self._order = sorted(order, key=order.__getitem__)

    def encode(self, state: State) -> tuple[list[Part], State]:
        """Return the encoded shards, and the state for the next message."""
        requested, every = self._requested, range(len(self._shards))
        rms, after = math.sqrt(self._energy / self._numel), State()
        if requested.step is not None:
            self._encode(dict.fromkeys(every, requested))
        elif not 0.0 < rms < math.inf:  # the squares overflow or underflow
            self._encode({i: self._share_of_target(i) for i in every})
        elif requested.overall is not None:
            step, most = requested.overall * rms, wf.MAX_STEP_CHANGE
            step = self._encode_to_target(step, step / most, step * most)
            after = {STEP: _scalar(step)} if requested.bytes else {}
        else:
            guess, finest = self._search_sample() * rms, wf.MIN_STEP_IN_RMS * rms
            bias = float(state[_BIAS]) if _BIAS in state else 1.0
            step = self._encode_to_target(max(guess * bias, finest), finest, math.inf)
            bias = min(max(step / guess, 1.0 / _MAX_BIAS), _MAX_BIAS)
            after = {STEP: _scalar(step), _BIAS: _scalar(bias)}
        return [self._results[i].part for i in every], after

    def _share_of_target(self, i: int) -> Waterfill:
        """Return the compressor that gives a shard its share of the size targets."""
        requested, share = self._requested, self._shards[i].numel / self._numel
        size = math.ceil(share * self._limit) or None
        most = math.ceil(share * (requested.most or 0)) or None
        return replace(requested, ratio=None, bytes=size, most=most)

    def _search_sample(self) -> float:
        """Search on typical shards; return their step relative to their RMS."""
        shards = self._shards
        usable = [i for i, shard in enumerate(shards) if shard.energy > 0.0]
        full = min(max(shards[i].num_bytes for i in usable), shard_bytes())
        # Most entries are in well-filled shards; small matrices cost more per entry.
        usable = [i for i in usable if 2 * shards[i].num_bytes >= full]
        usable.sort(key=lambda i: shards[i].energy / shards[i].numel)
        count = 1 + (len(usable) >= _TWO_SAMPLES_FROM)
        picked = [usable[len(usable) * (k + 1) // (count + 1)] for k in range(count)]

        def search(i: int) -> float:
            quantizer = self._sampled[i] = self._quantizer_of(i)
            _, state = self._share_of_target(i).encode_with(quantizer, {})
            return float(state[STEP]) / quantizer.rms

        return geometric_mean(map_shards(search, picked, self._num_bytes))

    def _encode_to_target(self, step: float, finest: float, coarsest: float) -> float:
        """Encode all shards, starting with ``step``; return the step that was used."""
        self._encode(dict.fromkeys(range(len(self._shards)), Waterfill(step=step)))
        fine, coarse, slope, last = 0.0, math.inf, _SLOPE, None
        for _ in range(_MAX_PASSES):
            target, size, nmse = self._measure()
            miss = target.miss(size, nmse)
            is_stuck = step <= finest if miss > 0.0 else step >= coarsest
            if target.accepts(size, nmse) or (is_stuck and nmse <= target.nmse):
                return step
            if is_stuck:
                break
            fine, coarse = (fine, step) if miss > 0.0 else (step, coarse)
            if last is not None:
                slope = (miss - last[1]) / math.log(step / last[0])
            elif miss == target.size_miss(size):
                # Halving the step adds at most one bit to each entry.
                slope = min(slope, self._numel / (8.0 * math.log(2.0) * size))
            last, slope = (step, miss), min(max(slope, _MIN_SLOPE), _MAX_SLOPE)
            jump = min(max(abs(miss) / slope, _MIN_SPREAD), _MAX_JUMP)
            step *= math.exp(-math.copysign(jump, miss))
            if not fine < step < coarse:
                step = geometric_mean((fine, coarse))
            step = min(max(step, finest), coarsest)
            if abs(math.log(step / last[0])) > _MAX_SPREAD:
                self._encode(dict.fromkeys(self._order, Waterfill(step=step)))
            elif self._correct(step, math.copysign(1.0, miss)):
                break
        target, size, nmse = self._measure()
        if not target.accepts(size, nmse):
            self._revise(target, abs(target.miss(size, nmse)) / _MAX_REVISION)
        results = [result for result in self._results.values() if result.step]
        logs = sum(len(r.part.body) * math.log(r.step) for r in results)
        step = math.exp(logs / sum(len(r.part.body) for r in results))
        return min(max(step, finest), coarsest)

    def _correct(self, step: float, sign: float) -> bool:
        """Encode shards again until a miss of this sign is gone; return True if so."""
        count = max(len(self._order) // _NUM_BATCHES, 2)
        for begin in range(0, len(self._order), count):
            batch = self._order[begin : begin + count]
            self._encode(dict.fromkeys(batch, Waterfill(step=step)))
            target, size, nmse = self._measure()
            miss = target.miss(size, nmse)
            if target.accepts(size, nmse) or sign * miss <= _TOLERANCE:
                return True
        return False

    def _measure(self) -> tuple[_Target, float, float]:
        """Return the target that decides on the message, and its size and NMSE."""
        size, error = self._totals(self._order)
        size += len(seal())  # the frame counts too
        return self._target_for(size, error / self._energy), size, error / self._energy

    def _target_for(self, size: float, nmse: float) -> _Target:
        """Return the target that decides on a message of this size and error."""
        requested, limit = self._requested, self._limit
        if requested.overall is not None:
            return _Target(limit / wf.BAND, limit * wf.BAND)
        target = _Target(wf.SIZE_ACCEPTED * limit, limit, requested.nmse or math.inf)
        if requested.most is not None:
            most = max(limit, requested.most)
            largest = _Target(wf.SIZE_ACCEPTED * most, most, requested.bearable)
            if largest.size_miss(size) < target.error_miss(nmse):
                return largest
        return target

    def _revise(self, target: _Target, fraction: float) -> None:
        """Search the steps of a fraction of the message, to make up for its miss."""
        shards, chosen = self._shards, list[int]()
        size, error = self._totals(self._order)
        for i in self._order:
            chosen.append(i)
            own_size, own_error = self._totals(chosen)
            if own_size >= fraction * size and own_error >= fraction * error:
                break
        # A search ends a little below the size that it is given.
        aim = min(max(size, target.low / wf.SIZE_ACCEPTED), target.high)
        size_factor = 1.0 + (aim - size) / own_size
        spare_error = target.nmse * self._energy - error
        error_factor = 1.0 + spare_error / own_error if own_error else math.inf
        revised = dict[int, Waterfill]()
        for i in chosen:
            part, _, own = self._results[i]
            most = max(int(size_factor * len(part.body)), 1)
            nmse = error_factor * own / shards[i].energy if own else math.inf
            if nmse < 1.0:
                # A size far below the present one is out of the error's reach.
                size_target = most if size_factor > 1.0 - 2.0 * _MAX_REVISION else None
                revised[i] = Waterfill(bytes=size_target, nmse=max(nmse, MIN_ERROR))
            else:
                revised[i] = Waterfill(bytes=most)
        self._encode(revised)

    def _totals(self, indices: Sequence[int]) -> tuple[int, float]:
        """Return the size and the squared error of some encoded shards."""
        results = [self._results[i] for i in indices]
        return sum(len(r.part.body) for r in results), sum(r.error for r in results)

    def _quantizer_of(self, i: int) -> JointQuantizer:
        return JointQuantizer([*self._shards[i].load()], saves_time=self._saves_time)

    def _encode(self, compressors: Mapping[int, Waterfill]) -> None:
        """Encode shards in threads, each with its compressor."""
        shards = self._shards

        def encode(i: int) -> _Result:
            quantizer = self._sampled.get(i) or self._quantizer_of(i)
            used, last = compressors[i], self._results.get(i)
            state = {} if last is None else {STEP: _scalar(last.step)}
            payload, state = used.encode_with(quantizer, state)
            step = used.step or float(state.get(STEP, 0.0))
            nmse = quantizer.known_nmse_of(payload)
            if self._requested.nmse is not None and shards[i].energy:
                nmse = quantizer.nmse_of(payload)
            part = replace(shards[i].write(payload), nmse=nmse)
            return _Result(part, step, (nmse or 0.0) * shards[i].energy)

        self._progress.extend(
            sum(shards[i].numel for i in compressors if i in self._results)
        )
        results = map_shards(encode, compressors, self._num_bytes)
        for i, result in zip(compressors, results, strict=True):
            self._results[i] = result
            self._progress.advance(shards[i].numel)


def _scalar(value: float) -> Tensor:
    return torch.tensor([value], dtype=torch.float64)
