"""`Then` (``>>``), which chains two compressors, and `Shrunk`."""

import math
from collections.abc import Iterator
from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor

from ...errors import SettingError
from ...numerics.partial_sums import Addend, Dense
from ...rng import Rng
from ...types import (
    Coding,
    Compressor,
    Contractive,
    Exact,
    Field,
    Guarantee,
    Importance,
    Kind,
    NoGuarantee,
    Payload,
    Shape,
    State,
    Unbiased,
)
from .. import common
from ..common import build_payload, cast_and_reshape, require_valid
from ..sparse.topk import Threshold

SHRUNK = Kind(7, "shrunk", ("factor", "inner"), (Coding.RAW, Coding.NESTED))


@dataclass(frozen=True)
class Then(Compressor):
    """Chain two compressors: ``outer >> inner`` compresses the values of ``outer``.

    Guarantee: if ``outer`` keeps part of x exactly (like ``topk``) with error ``1 -
    delta``, the chain is ``Contractive(delta (1 - e))``, where e is the inner error or
    variance, since the two errors are orthogonal. Two unbiased compressors give
    ``Unbiased(zeta1 zeta2)`` if ``outer`` outputs a single tensor of values. For
    low-rank factors, see the ``chained`` method of the outer compressor. Other chains
    have no known guarantee. Wire cost: the indices or seeds of ``outer``, plus the
    output of ``inner``.

    Raises
    ------
    SettingError
        If ``outer`` outputs no floating-point values for ``inner`` to compress.

    Examples
    --------
    >>> from fl_lowrank import Natural, TopK, received
    >>> x = torch.tensor([3.0, -1.0, 0.5, 2.0])
    >>> received(Then(TopK(k=2), Natural()), x)
    tensor([4., 0., 0., 2.])
    """

    name: ClassVar[str] = "then"

    outer: Compressor
    inner: Compressor

    def __post_init__(self) -> None:
        if not self.outer.composable:
            msg = (
                f">>: {self.outer} outputs no floating-point values for {self.inner} "
                "to compress; put topk, randk or a low-rank method on the left"
            )
            raise SettingError(msg)

    def __str__(self) -> str:
        return f"{self.outer} >> {self.inner}"

    @property
    def joins_small(self) -> bool:
        """Whether the outer compressor concatenates small tensors."""
        return self.outer.joins_small

    def guarantee(self, shape: Shape) -> Guarantee:
        """Combine the guarantees of both compressors."""
        first = self.outer.guarantee(shape)
        parts = [self.inner.guarantee(s) for s in self.outer.inner_shapes(shape)]
        if all(isinstance(part, Exact) for part in parts):
            return first
        if isinstance(first, Exact) and len(parts) == 1:
            return parts[0]  # the inner compressor receives all of x
        if isinstance(self.outer, Threshold) and not self.inner.elementwise:
            reason = (
                f"the number of values that {self.outer} passes to {self.inner} "
                "depends on the tensor"
            )
        else:
            error = max(relative_error(part) for part in parts)
            if self.outer.orthogonal and isinstance(first, Contractive) and error < 1.0:
                return Contractive(first.delta * (1.0 - error))
            single = parts[0] if len(parts) == 1 else None
            if isinstance(first, Unbiased) and isinstance(single, Unbiased):
                return Unbiased(first.zeta * single.zeta)
            unbiased = all(isinstance(part, Unbiased | Exact) for part in parts)
            specific = self.outer.chained(shape, error, unbiased)
            if specific is not None:
                return specific
            reason = (
                f"no bound is known for {self.inner} applied to the output of "
                f"{self.outer}"
            )
        return NoGuarantee(reason, _can_expand(first) or _can_expand(*parts))

    def init(self, shape: Shape) -> State:
        """Return the outer state, plus one inner state for each output of ``outer``."""
        state = prefix_state(self.outer.init(shape), "outer.")
        for i, part in enumerate(self.outer.inner_shapes(shape)):
            state |= prefix_state(self.inner.init(part), f"inner{i}.")
        return state

    def importance(self, shape: Shape) -> Importance | None:
        """Describe the importance weights of ``outer``.

        ``inner`` cannot use weights, since it sees different entries in each message.
        """
        found = self.outer.importance(shape)
        return None if found is None else found.inside("outer.")

    def encode(self, x: Tensor, state: State, rng: Rng) -> tuple[Payload, State]:
        """Encode with ``outer``, then compress its value fields with ``inner``."""
        payload, outer = self.outer.encode(x, sub_state(state, "outer."), rng)
        fields = dict(payload.fields)
        result = prefix_state(outer, "outer.")
        for i, name in enumerate(payload.kind.inner):
            inner, after = self.inner.encode(
                payload.tensor(name),
                sub_state(state, f"inner{i}."),
                rng.child("then", i),
            )
            fields[name] = Field(Coding.NESTED, inner)
            result |= prefix_state(after, f"inner{i}.")
        return Payload(payload.kind, payload.shape, payload.dtype, fields), result


def walk_compressors(compressor: Compressor) -> Iterator[Compressor]:
    """Yield a compressor and, recursively, all compressors nested in it."""
    yield compressor
    for value in vars(compressor).values():
        if isinstance(value, Compressor):
            yield from walk_compressors(value)


def prefix_state(state: State, prefix: str) -> State:
    """Return the state with ``prefix`` before each key; `sub_state` undoes this."""
    return {prefix + key: value for key, value in state.items()}


def sub_state(state: State, prefix: str) -> State:
    """Return the state entries whose keys start with ``prefix``, with it removed."""
    return {k[len(prefix) :]: v for k, v in state.items() if k.startswith(prefix)}


def _can_expand(*factors: Guarantee) -> bool:
    """Return whether the combined error of these parts can exceed the input's norm."""
    if any(isinstance(found, NoGuarantee) and found.expands for found in factors):
        return True
    zetas = [found.zeta for found in factors if isinstance(found, Unbiased)]
    return Unbiased(math.prod(zetas)).expands


def relative_error(part: Guarantee) -> float:
    """Return the bound on the relative squared error, or infinity if there is none."""
    match part:
        case Exact():
            return 0.0
        case Contractive(delta):
            return 1.0 - delta
        case Unbiased():
            return part.omega
    return math.inf


@dataclass(frozen=True)
class Shrunk(Compressor):
    """Scale an unbiased compressor by ``1 / zeta`` to make it contractive.

    Guarantee: ``Contractive(1 / zeta)`` if ``inner`` is ``Unbiased(zeta)``. This is the
    standard way to use an unbiased compressor with error feedback (Richtarik, Sokolov,
    Fatkhullin, "EF21", NeurIPS 2021, arXiv 2106.05203, lemma 8). Wire cost: that of
    ``inner``, plus about 15 bytes.

    Raises
    ------
    SettingError
        While encoding, if ``inner`` is not unbiased.

    Examples
    --------
    >>> from fl_lowrank import RandK, received
    >>> x = torch.tensor([3.0, -1.0, 0.5, 2.0])
    >>> received(Shrunk(RandK(k=2)), x)
    tensor([0.0000, 0.0000, 0.5000, 2.0000])
    """

    name: ClassVar[str] = "shrunk"
    example_specs: ClassVar[tuple[str, ...]] = ("shrunk(inner=randk(fraction=0.1))",)
    kind: ClassVar[Kind] = SHRUNK
    reads_nested: ClassVar[bool] = True

    inner: Compressor

    def guarantee(self, shape: Shape) -> Guarantee:
        """Return ``Contractive(1 / zeta)``, the best bound for any scaling factor."""
        inner = self.inner.guarantee(shape)
        if isinstance(inner, Exact):
            return inner
        return Contractive(1.0 / self._zeta(shape))

    def _zeta(self, shape: Shape) -> float:
        inner = self.inner.guarantee(shape)
        if isinstance(inner, Exact):
            return 1.0
        if not isinstance(inner, Unbiased):
            msg = (
                f"shrunk: expected an unbiased compressor, found {self.inner} with "
                f"{inner}; it needs no shrinking, so use it without shrunk"
            )
            raise SettingError(msg)
        return inner.zeta

    def init(self, shape: Shape) -> State:
        """Return the initial state of the inner compressor."""
        return self.inner.init(shape)

    def importance(self, shape: Shape) -> Importance | None:
        """Describe the importance weights of the inner compressor."""
        return self.inner.importance(shape)

    def encode(self, x: Tensor, state: State, rng: Rng) -> tuple[Payload, State]:
        """Send the inner payload and the factor."""
        factor = 1.0 / self._zeta(tuple(x.shape))
        inner, state = self.inner.encode(x, state, rng)
        sent = torch.tensor([factor], dtype=torch.float32)
        return build_payload(SHRUNK, x, factor=sent, inner=inner), state

    @staticmethod
    def decode(payload: Payload) -> Tensor:
        """Multiply the decoded inner payload by the factor."""
        inner = payload.fields["inner"].value
        values = (
            common.decode(inner)
            if isinstance(inner, Payload)
            else payload.tensor("inner")
        )
        require_valid(
            values.numel() == payload.numel, payload, f"{values.numel()} values"
        )
        return cast_and_reshape(payload, values * _read_factor(payload))

    @classmethod
    def addend(cls, payload: Payload) -> Addend:
        """Scale the inner payload's addend by the factor."""
        inner = payload.fields["inner"].value
        if isinstance(inner, Payload) and inner.shape == payload.shape:
            return common.addend(inner).scaled(_read_factor(payload))
        return Dense(common.decode(payload))


def _read_factor(payload: Payload) -> float:
    """Read and validate the factor of a SHRUNK payload, which is in (0, 1]."""
    factor = payload.tensor("factor")
    ok = factor.numel() == 1 and 0.0 < float(factor) <= 1.0
    require_valid(ok, payload, "no factor in (0, 1]")
    return float(factor)
