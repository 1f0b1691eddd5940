"""Decides how precisely a delta sends each array."""

from __future__ import annotations

import math
import sys
from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace

from ..compressors.quantization.sparse_dithering import MIN_ERROR
from ..model.codec import ModelCodec
from ..plan.small_arrays import is_small
from ..plan.values import compute_squared_norm
from .store import History
from .target import Target

#: The largest error of an array in its first message, at about six bits per entry.
START_NMSE = 0.0005
#: The usual size of a first message, as a fraction of the model's bytes.
START_RATIO = 0.2
#: The error to which the default downlink refines an array that does not change.
FROZEN_NMSE = 0.00001
#: Smaller models are sent uncompressed, because their metadata would cost as much.
MIN_MODEL_BYTES = 1 << 14
#: For the step, a delta counts as at most this fraction of the weights. Training with
#: larger updates undoes much of the last error, which thereby enters the next model.
_MAX_DELTA = 0.075
#: A model that moves by this many client updates in a round is another model.
_JUMP_FACTOR = 5.0
#: So is one at this squared distance, relative to its own squared norm.
_UNRELATED = 1.25


@dataclass(frozen=True)
class Precision:
    """The compressors and error limits of one delta.

    Attributes
    ----------
    codec : ModelCodec
        The downlink's codec, with the step if it follows the clients' updates.
    step : float
        That step; infinite if there is none.
    limits : dict
        The largest squared error of some arrays, whatever the codec does.
    tolerances : dict
        The squared error up to which an array needs no update. Only for arrays whose
        step follows the updates; other codecs may be more precise than the limits.
    new : set of str
        The arrays of which the client holds nothing useful.
    frozen : list of str
        See `History`.
    """

    codec: ModelCodec
    step: float
    limits: dict[str, float]
    tolerances: dict[str, float]
    new: set[str]
    frozen: list[str]


def follows_updates(codec: ModelCodec) -> bool:
    """Return whether a codec's step follows the updates, and so can close any gap."""
    return bool(codec.shared_compressor and codec.shared_compressor.updates)


def choose_precision(
    target: Target,
    history: History,
    codec: ModelCodec,
    update_rms: float,
    num_rounds: float,
    *,
    is_first: bool,
    follows_moves: bool,
) -> Precision:
    """Choose the precision of the delta from a reference to a target.

    Parameters
    ----------
    target, history, codec
        The model to send, the history of the reference, and the downlink's codec.
    update_rms : float
        The root mean square of recent client updates. If it is 0, the step follows the
        model's own change, which reveals nothing but the models that were sent.
    num_rounds : float
        The rounds of training that the delta is meant to cover.
    is_first : bool
        Whether the delta is part of a client's first message.
    follows_moves : bool
        Whether the model's change per round replaces ``update_rms`` if it is larger.
        An adaptive server optimizer moves the model however small the updates are.
    """
    moves = target.measure_moves(history.projections)
    moved = [name for name, move in moves.items() if move]
    new = target.lossy.keys() - moves.keys()
    frozen = new | ({*history.frozen} & moves.keys()).difference(moved)
    move_rms, model_rms = _measure_rms(target, moves, moved)
    step = math.inf
    stepped = set[str]()
    if (asked := codec.shared_compressor) and asked.updates and asked.overall:
        rms = update_rms
        if follows_moves or not update_rms:
            rms = max(update_rms, move_rms / num_rounds)
        step = asked.updates * rms or math.inf
        step = min(step, asked.overall * _MAX_DELTA * model_rms or step)
        finite = min(step, sys.float_info.max)
        codec = codec.with_shared_compressor(replace(asked, updates=None, step=finite))
        stepped = set(filter(codec.is_common, target.lossy))
    if _has_jumped(target, moves, num_rounds * update_rms, has_step=bool(stepped)):
        new.update(moved)
    if is_first:
        new.update(moves)
    unchanged = stepped.difference(moved, new)
    tolerances = {name: _limit_error(target, name, FROZEN_NMSE) for name in unchanged}
    # Half of the tolerance, so that rounding cannot cause a second refinement.
    limits = {name: tolerances[name] / 2.0 for name in unchanged & frozen}
    limits |= {name: _limit_error(target, name, START_NMSE, step) for name in new}
    tolerances |= {name: limits[name] for name in new & stepped}
    return Precision(codec, step, limits, tolerances, new, sorted(frozen))


def _measure_rms(
    target: Target, moves: Mapping[str, float], names: Collection[str]
) -> tuple[float, float]:
    """Return the root mean squares of some arrays' change, and of their values."""
    count = sum(target.lossy[name].numel for name in names) or 1
    size = compute_squared_norm(target.projections[name] for name in names)
    return math.sqrt(sum(moves[n] for n in names) / count), math.sqrt(size / count)


def _has_jumped(
    target: Target, moves: Mapping[str, float], by_training: float, *, has_step: bool
) -> bool:
    """Return whether the weights have moved further than training explains."""
    moved = [name for name, move in moves.items() if move]
    # Small arrays may be hyperparameters.
    large = [name for name in moved if not is_small(target.lossy[name].shape)]
    move_rms, model_rms = _measure_rms(target, moves, large or moved)
    # A codec without a step is sized for a round of training, and would lag.
    lags = not has_step and 0.0 < _JUMP_FACTOR * by_training < move_rms
    least = math.sqrt(START_NMSE if lags else _UNRELATED) * model_rms
    return move_rms > max(by_training, least)


def _limit_error(
    target: Target, name: str, nmse: float, step: float = math.inf
) -> float:
    """Return the squared error of an NMSE or of a step, whichever is smaller."""
    size = compute_squared_norm([target.model.views[name]])
    if is_small(target.lossy[name].shape) or not math.isfinite(size):
        return 0.0
    by_step = target.lossy[name].numel * step * step / 12.0
    return min(nmse * size, max(by_step, MIN_ERROR * size))
