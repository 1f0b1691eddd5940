"""Tuning of CHOCO's step size gamma on random vectors, before training.

The step size for which convergence is proven is hundreds of times too small.
"""

import itertools
import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import torch

from ...compressors import decoders
from ...errors import SettingError
from ...model.codec import ModelCodec
from ...model.groups import Group
from ...rng import Rng
from ...types import Contractive, Guarantee, Shape
from ...wire.payloads import Layout
from ..mixing.weights import Mixing

#: Candidate step sizes, in decreasing order. Stronger compression needs smaller ones.
GAMMAS = tuple(0.8 / 2**k for k in range(12))
#: Upper limit on the step size times the tracking time (see `_steps_to_follow`); larger
#: products were never the fastest.
_LARGEST = 20.0
#: A public copy counts as tracking once this fraction of the squared distance remains.
_FOLLOWS = 0.01
#: Steps per candidate: this multiple of the tracking time, within these bounds.
_TIMES, _MIN_STEPS, _MAX_STEPS = 6, 60, 3000
#: The search stops after this many consecutive slower candidates.
_SLOWER = 2
#: Multiples of the initial distance at which a trial counts as unstable, or as
#: converged; below the latter, float32 rounding dominates.
_UNSTABLE, _CONVERGED = 30.0, 1e-4
#: Larger tensors are cut down to this many entries for tuning, if that does not change
#: the compressor's guarantee.
_MAX_TUNING_ENTRIES = 1 << 16


@dataclass(frozen=True)
class Tuning:
    """The best step size, and the convergence rate of every candidate tried.

    Attributes
    ----------
    gamma : float
        The step size with the fastest convergence.
    rates : dict of float to float
        For each step size tried, the factor by which one step multiplies the consensus
        distance; at least 1, or infinite, if the step size is unstable.
    """

    gamma: float
    rates: dict[float, float]


def tune_gamma(
    mixing: Mixing,
    codec: ModelCodec,
    layout: Layout,
    rng: Rng,
    *,
    gammas: Sequence[float] | None = None,
    steps: int | None = None,
    device: torch.device | str = "cpu",
) -> Tuning:
    """Find the step size with which CHOCO converges fastest on Gaussian vectors.

    The squared distance is that of the vectors from their mean, plus that of the public
    copies from the vectors. Its rate of decay is measured over the second half of the
    steps, because the public copies start from zero and must catch up first. Stronger
    compression makes that take longer, and requires a smaller step size. A trial ends
    early when the distance reaches the level of rounding errors.

    For speed, messages are not serialized, and large tensors are cut down as far as the
    compressor's guarantee stays the same.

    Parameters
    ----------
    mixing : Mixing
        The graph and its weights.
    codec : ModelCodec
        See `contractive`.
    layout : Layout
        Layout of the model, since compressors depend on shapes.
    rng : Rng
        Random numbers for vectors and compressors.
    gammas : sequence of float, optional
        Step sizes to try, until two in a row are slower than the fastest stable one.
        The default is `GAMMAS`, without values that are too large for the compressor.
    steps : int, optional
        Maximum number of steps per candidate. The default depends on how long the
        public copies take to catch up.
    device : torch.device or str
        Where to compute.

    Returns
    -------
    Tuning

    Raises
    ------
    SettingError
        If no step size is stable.
    """
    if not mixing.topology.edges:  # a single vertex
        return Tuning(max(gammas or GAMMAS), {})
    groups = codec.groups(layout)
    slowest = max(_steps_to_follow(group, rng, device) for group in groups)
    gammas = gammas or [gamma for gamma in GAMMAS if gamma * slowest <= _LARGEST]
    steps = steps or max(_TIMES * slowest, _MIN_STEPS)
    rates: dict[float, float] = {}
    best, slower = gammas[0], 0
    for gamma in gammas:
        squares = [
            _squared_distances(mixing, group, gamma, rng, device) for group in groups
        ]
        rates[gamma] = _convergence_rate(squares, steps)
        if rates[gamma] <= rates[best]:
            best, slower = gamma, 0
        elif rates[best] < 1.0 and (slower := slower + 1) == _SLOWER:
            break
    if not rates[best] < 1.0:
        msg = (
            f"CHOCO: no step size of {list(gammas)} is stable with {codec}: the "
            f"distance grows by a factor of {rates[best]:.3g} per step; pass a "
            "smaller gamma, or compress less"
        )
        raise SettingError(msg)
    return Tuning(best, rates)


def _convergence_rate(squares: Sequence[Iterator[float]], steps: int) -> float:
    """Return the per-step factor of the distance, over all groups of tensors."""
    distances: list[float] = []
    for parts in itertools.islice(zip(*squares, strict=True), steps + 1):
        distances.append(math.sqrt(sum(parts)))
        if not distances[-1] < _UNSTABLE * distances[0]:
            return math.inf
        if distances[-1] < _CONVERGED * distances[0]:
            break
    last = len(distances) - 1
    half = last // 2
    return float((distances[last] / distances[half]) ** (1.0 / (last - half)))


def _squared_distances(
    mixing: Mixing, group: Group, gamma: float, rng: Rng, device: torch.device | str
) -> Iterator[float]:
    """Simulate CHOCO indefinitely, yielding the squared distance before each step."""
    n, shape, compressor = (
        mixing.topology.num_nodes,
        _reduced_shape(group),
        group.compressor,
    )
    source = rng.child(group.names[0])
    x = source.child("vectors").normal(n, math.prod(shape), device=device)
    mean, public = x.mean(dim=0), torch.zeros_like(x)
    memories = [compressor.init(shape)] * n
    for step in itertools.count():
        yield float((x - mean).square().sum() + (x - public).square().sum())
        draws = source.child("step", step)
        for i in range(n):
            update = (x[i] - public[i]).reshape(shape)
            sent, memories[i] = compressor.encode(update, memories[i], draws.child(i))
            public[i] += decoders.decode(sent).reshape(-1)
        x = x + mixing.flow(public, rate=gamma).to(x)


def _steps_to_follow(group: Group, rng: Rng, device: torch.device | str) -> int:
    """Return the tracking time: messages until a copy is near a constant vector."""
    shape, compressor = _reduced_shape(group), group.compressor
    source = rng.child("follow", group.names[0])
    left = source.normal(math.prod(shape), device=device).reshape(shape)
    memory, enough = compressor.init(shape), _FOLLOWS * float(left.square().sum())
    for step in range(_MAX_STEPS // _TIMES):
        if float(left.square().sum()) <= enough:
            return step
        sent, memory = compressor.encode(left, memory, source.child(step))
        left = left - decoders.decode(sent)
    return _MAX_STEPS // _TIMES


def _reduced_shape(group: Group) -> Shape:
    """Halve the longest side while the tensor is large and its guarantee holds."""
    part, wanted = group.layout.shape, group.compressor.guarantee(group.layout.shape)
    while math.prod(part) > _MAX_TUNING_ENTRIES:
        i = part.index(max(part))
        half = (*part[:i], part[i] // 2, *part[i + 1 :])
        if not _same_guarantee(group.compressor.guarantee(half), wanted):
            break
        part = half
    return part


def _same_guarantee(found: Guarantee, wanted: Guarantee) -> bool:
    if isinstance(found, Contractive) and isinstance(wanted, Contractive):
        return math.isclose(found.delta, wanted.delta, rel_tol=0.01)
    return found == wanted
