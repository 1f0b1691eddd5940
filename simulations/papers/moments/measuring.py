"""Measure the error of compressed moments, and of the AdamW step that uses them."""

import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

import fl_lowrank as fll

from .methods import METHODS, Codec, MomentFamily, Tensors, fit
from .sampling import HOST_COUNTS, SampledMoments

COMPRESSIONS = (8, 30, 100)
#: Fraction of its entries that each host sends when the hosts sum their moments.
_SHARED = 0.02
_BETAS, _EPSILON = (0.9, 0.999), 1e-8  # of AdamW in PyTorch
#: The square root of the second moment is clamped to at least this fraction of its
#: mean. AdamW divides by it, so smaller values would make the steps explode.
_FLOOR = 0.1


@dataclass(frozen=True)
class FamilyRow:
    """One family at one compression ratio; errors are relative, averaged over a run.

    Attributes
    ----------
    method : str
        Key of `METHODS`.
    compression : int
        The requested compression ratio against float32.
    ratio : float
        The achieved compression ratio of both moments.
    size_bytes : float
        Size of one message with both moments.
    first, second, root : float
        Error of the first moment, of the second moment, and of the second moment's
        square root when the root is compressed instead.
    step, step_by_root : float
        Error of AdamW's step, when the second moment is compressed directly, and when
        its square root is compressed and clamped from below.
    seconds : float
        CPU time to encode and decode both moments once.
    """

    method: str
    compression: int
    ratio: float
    size_bytes: float
    first: float
    second: float
    root: float
    step: float
    step_by_root: float
    seconds: float


def measure(samples: Sequence[SampledMoments]) -> Iterator[FamilyRow]:
    """Yield a row for each compression ratio and family, for the moments of one run."""
    for compression in COMPRESSIONS:
        for name, method in METHODS.items():
            yield _row(name, method, compression, samples)


def _row(
    name: str, method: MomentFamily, compression: int, samples: Sequence[SampledMoments]
) -> FamilyRow:
    middle = samples[len(samples) // 2]
    first_codec = fit(method, middle.first, compression)
    second_codec = fit(method, middle.second, compression)
    root_codec = fit(method, _root(middle.second), compression)
    size, seconds, errors = 0, 0.0, torch.zeros(5)
    for turn, moments in enumerate(samples, start=1):
        root = _root(moments.second)
        start = time.process_time()
        first, first_bytes = _round_trip(first_codec, moments.first, turn)
        second, second_bytes = _round_trip(second_codec, moments.second, turn)
        seconds += time.process_time() - start
        size += first_bytes + second_bytes
        new_root, _ = _round_trip(root_codec, root, turn)
        floored = {k: x.clamp_min(_FLOOR * x.mean()) ** 2 for k, x in new_root.items()}
        step = adam_step(moments)
        errors += torch.tensor(
            [
                error(first, moments.first),
                error(second, moments.second),
                error(new_root, root),
                error(adam_step(SampledMoments(first, second, moments.steps)), step),
                error(adam_step(SampledMoments(first, floored, moments.steps)), step),
            ]
        )
    errors /= len(samples)
    first_error, second_error, root_error, step_error, step_error_by_root = errors
    dense_bytes = 2 * 4 * sum(x.numel() for x in middle.first.values())
    size_bytes = size / len(samples)
    return FamilyRow(
        name,
        compression,
        dense_bytes / size_bytes,
        size_bytes,
        float(first_error),
        float(second_error),
        float(root_error),
        float(step_error),
        float(step_error_by_root),
        seconds / len(samples),
    )


def adam_step(moments: SampledMoments) -> Tensors:
    """Return AdamW's step, in units of its learning rate.

    Weight decay is omitted, and negative entries of the second moment count as zero.
    """
    corrections = [1 - beta**moments.steps for beta in _BETAS]
    return {
        name: (first / corrections[0])
        / ((moments.second[name].clamp_min(0) / corrections[1]).sqrt() + _EPSILON)
        for name, first in moments.first.items()
    }


def error(found: Tensors, wanted: Tensors) -> float:
    """Return the relative error ``|found - wanted| / |wanted|`` over all tensors."""
    difference = _flat(found) - _flat(wanted)
    return float(difference.norm() / _flat(wanted).norm())


@dataclass(frozen=True)
class HostExchange:
    """The bytes that one host sends and receives in an all-reduce of a moment.

    Attributes
    ----------
    sparse, sketched : int
        Bytes if the hosts exchange their largest entries, and if they sum sketches of
        those entries.
    """

    num_hosts: int
    sparse: int
    sketched: int

    @property
    def gain(self) -> float:
        """The factor by which the sketch reduces the traffic."""
        return self.sparse / self.sketched


def exchanges(hosts: Sequence[SampledMoments]) -> list[HostExchange]:
    """Measure the all-reduce of the first moments among 2, 4, 8 and 16 hosts."""
    return [_exchange(hosts[:count]) for count in HOST_COUNTS]


def _exchange(hosts: Sequence[SampledMoments]) -> HostExchange:
    """Sum the hosts' first moments in compressed form, and measure the messages."""
    vectors = [_flat(host.first) for host in hosts]
    rng = fll.rng.stream(0)
    topk = fll.TopK(fraction=_SHARED)
    sparse = [topk.encode(x, {}, rng)[0] for x in vectors]
    union = torch.stack([fll.decode(part) != 0 for part in sparse]).any(0)
    room = min(1.05 * float(union.float().mean()), 1.0)
    sketch = fll.Sketch(fraction=_SHARED, capacity=room, bits=12)
    parts = [sketch.encode(x, {}, rng)[0] for x in vectors]
    sent = sum(len(fll.pack(part)) for part in sparse)
    summed = len(fll.pack(parts[0])) + len(fll.pack(fll.add(parts)))
    return HostExchange(len(hosts), sent // len(hosts) + sent, summed)


def _round_trip(codec: Codec, tensors: Tensors, turn: int) -> tuple[Tensors, int]:
    data = codec.encode(tensors, turn)
    return codec.decode(data, tensors), len(data)


def _root(tensors: Tensors) -> Tensors:
    return {name: x.sqrt() for name, x in tensors.items()}


def _flat(tensors: Tensors) -> Tensor:
    return torch.cat([x.reshape(-1) for x in tensors.values()])
