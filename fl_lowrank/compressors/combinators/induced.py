"""`Induced`, which makes a biased compressor unbiased."""

import math
from contextvars import ContextVar, copy_context
from dataclasses import dataclass, replace
from typing import ClassVar

import torch
from torch import Tensor

from ...errors import SettingError
from ...numerics.entries import working_dtype
from ...numerics.partial_sums import Addend, LowRankPlusSparse, add_all
from ...rng import Rng
from ...types import (
    Coding,
    Compressor,
    Exact,
    Guarantee,
    Kind,
    NoGuarantee,
    Payload,
    Shape,
    State,
    Unbiased,
)
from .. import common
from ..allocation.joint_payload import JOINT
from ..common import cast_and_reshape, require_valid
from ..quantization.sparse_dithering import LEVELS
from .then import prefix_state, relative_error, sub_state, walk_compressors

INDUCED = Kind(
    22, "induced", ("first", "second"), (Coding.NESTED, Coding.NESTED), copies=2
)
#: Whether `Waterfill` may build such a sum; receivers reject one inside another.
ALLOWS_SUM = ContextVar("allows_sum", default=True)


@dataclass(frozen=True)
class Induced(Compressor):
    """The induced compressor ``C(x) + Q(x - C(x))``, which makes C unbiased.

    The unbiased compressor Q encodes the residual of the biased compressor C. See S.
    Horvath, P. Richtarik, "A Better Alternative to Error Feedback for
    Communication-Efficient Distributed Learning", ICLR 2021, arXiv 2006.11077, theorem
    3.

    Guarantee: ``Unbiased(1 + omega (1 - delta))`` if ``biased`` is
    ``Contractive(delta)`` and ``unbiased`` has relative variance omega. The result is
    unbiased for any choice of ``biased``. Wire cost: that of both compressors, plus
    about 20 bytes.

    Parameters
    ----------
    biased : Compressor
        C, such as ``topk(fraction=0.01)``.
    unbiased : Compressor
        Q, such as ``randk(fraction=0.01)``.

    Raises
    ------
    SettingError
        If either compressor contains another ``induced``, or, during encoding, if
        ``unbiased`` is not an unbiased compressor.

    Examples
    --------
    >>> import torch
    >>> from fl_lowrank import RandK, TopK, received
    >>> x = torch.tensor([3.0, -1.0, 0.5, 2.0])
    >>> received(Induced(TopK(k=1), RandK(k=2)), x)
    tensor([ 3., -2.,  0.,  0.])
    """

    name: ClassVar[str] = "induced"
    example_specs: ClassVar[tuple[str, ...]] = (
        "induced(biased=topk(fraction=0.01), unbiased=randk(fraction=0.01))",
    )
    kind: ClassVar[Kind] = INDUCED
    reads_nested: ClassVar[bool] = True

    biased: Compressor
    unbiased: Compressor

    def __post_init__(self) -> None:
        if any(
            isinstance(c, Induced)
            for c in (*walk_compressors(self.biased), *walk_compressors(self.unbiased))
        ):
            msg = (
                "induced: expected arguments that contain no other induced, found "
                f"{self}; move the inner unbiased compressor to the outer induced"
            )
            raise SettingError(msg)

    def guarantee(self, shape: Shape) -> Guarantee:
        """Return the bound of Horvath and Richtarik (2021), theorem 3."""
        omega = self._omega(shape)
        first = self.biased.guarantee(shape)
        error = relative_error(first)
        if isinstance(first, Exact):
            return first
        if math.isinf(error) and omega > 0.0:
            first_expands = isinstance(first, NoGuarantee) and first.expands
            expands = first_expands or Unbiased(1.0 + omega).expands
            return NoGuarantee(f"no error bound is known for {self.biased}", expands)
        return Unbiased(1.0 + (omega * error if omega > 0.0 else 0.0))

    def _omega(self, shape: Shape) -> float:
        match self.unbiased.guarantee(shape):
            case Exact():
                return 0.0
            case Unbiased() as found:
                return found.omega
        msg = (
            "induced: expected an unbiased compressor for the residual, found "
            f"{self.unbiased}; use for example randk(fraction=0.01)"
        )
        raise SettingError(msg)

    def init(self, shape: Shape) -> State:
        """Return the initial states of both compressors."""
        first, second = self.biased.init(shape), self.unbiased.init(shape)
        return prefix_state(first, "first.") | prefix_state(second, "second.")

    def encode(self, x: Tensor, state: State, rng: Rng) -> tuple[Payload, State]:
        """Compress the tensor with C, and the residual with Q."""
        self._omega(tuple(x.shape))
        inside = copy_context()
        inside.run(ALLOWS_SUM.set, False)
        first, after = inside.run(
            self.biased.encode, x, sub_state(state, "first."), rng.child("first")
        )
        rest = x.detach() - common.decode(first).to(x.device)
        second, second_state = self.unbiased.encode(
            rest, sub_state(state, "second."), rng.child("second")
        )
        state = prefix_state(after, "first.") | prefix_state(second_state, "second.")
        return common.build_payload(INDUCED, x, first=first, second=second), state

    @staticmethod
    def decode(payload: Payload) -> Tensor:
        """Add the decoded parts."""
        if payload.dtype == torch.float32 and (parts := _split_waterfill(payload)):
            total, entries = common.decode(parts[0]), common.addend(parts[1])
            # The same bits as a dense sum, in which -0.0 plus an unsent entry is 0.0.
            add_all([(entries, 1.0)], total.add_(0.0))
            return cast_and_reshape(payload, total)
        payload = common.decode_nested_fields(payload)
        first, second = payload.tensor("first"), payload.tensor("second")
        require_valid(
            first.numel() == second.numel() == payload.numel,
            payload,
            f"parts of {first.numel()} and {second.numel()} entries",
        )
        work = working_dtype(payload.dtype)
        return cast_and_reshape(payload, first.to(work) + second.to(first.device, work))

    @classmethod
    def addend(cls, payload: Payload) -> Addend:
        """Keep the factors and the residual of `Waterfill` apart, not densified."""
        parts = _split_waterfill(payload)
        if parts and isinstance(factors := common.addend(parts[0]), LowRankPlusSparse):
            return replace(factors, entries=common.addend(parts[1]))
        return super().addend(payload)


def _split_waterfill(payload: Payload) -> tuple[Payload, Payload] | None:
    """Return factors and entries of a sum that has the form that `Waterfill` sends."""
    match [field.value for field in payload.fields.values()]:
        case [Payload() as first, Payload() as second] if (
            first.kind == JOINT
            and not first.count("levels")
            and (
                second.kind == LEVELS
                or (second.kind == JOINT and not second.count("matrices"))
            )
            and first.shape == second.shape == payload.shape
            and first.dtype == second.dtype == payload.dtype
        ):
            return first, second
    return None
