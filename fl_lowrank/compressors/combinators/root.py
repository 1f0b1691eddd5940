"""`Root`, for tensors that must stay positive, such as Adam's second moments.

The optimizer divides by these values, so its steps would explode if a compressor
dropped small entries or rounded them to zero. Taking square roots halves the range of
exponents. The square roots of second moments are also close to rank 1: they are well
approximated by the outer product of their row and column means.
"""

from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor

from ...errors import SettingError
from ...numerics.entries import working_dtype
from ...rng import Rng
from ...types import (
    Coding,
    Compressor,
    Contractive,
    Exact,
    Guarantee,
    Importance,
    Kind,
    NoGuarantee,
    Payload,
    Shape,
    State,
    check_input,
)
from ..common import build_payload, cast_and_reshape, require_valid
from ..dense import F16, Identity
from ..lowrank.powersgd import PowerSgd
from ..lowrank.rsvd import Rsvd
from ..lowrank.svd import Svd
from ..lowrank.tensor_train import TensorTrain
from ..lowrank.tucker import Tucker
from ..quantization.natural import Natural
from ..quantization.uniform import Uniform
from .by_shape import BySize, Flat
from .then import Then

ROOT = Kind(23, "root", ("floor", "inner"), (Coding.RAW, Coding.NESTED))

#: With fewer bits, uniform quantization rounds many entries to zero.
_MIN_BITS = 4
#: Low-rank compressors: zeros in the factors do not cause zeros in the product.
_LOW_RANK = (Svd, Rsvd, PowerSgd, Tucker, TensorTrain)
#: Generous bound on the relative error of square roots and squares in float32.
_ROUNDING = 2.0**-20


@dataclass(frozen=True)
class Root(Compressor):
    """Compress the square roots of a tensor that must stay positive.

    If the tensor has no negative entries, each decoded root is at least ``floor`` times
    the mean root, so the result is safe to divide by. Tensors with negative entries
    keep their signs and have no floor.

    Guarantee: ``Contractive`` for `Identity` and `F16`, with a relative error of
    ``floor^2`` plus rounding, since only entries below the mean are raised. There is no
    guarantee for other compressors, because squaring amplifies the error of large
    roots. Wire cost: that of ``inner``, plus about 20 bytes.

    Parameters
    ----------
    inner : Compressor
        Compressor for the square roots: a low-rank method, optionally chained with a
        compressor for its factors, or a quantizer that rounds almost no entry to zero.
    floor : float
        Lower bound on the decoded roots relative to their mean, in [0, 1). 0 is allowed
        only if ``inner`` is elementwise; small tensors may then be encoded together.

    Raises
    ------
    SettingError
        If ``inner`` would set many entries to zero, or requires a floor and ``floor``
        is 0.

    Examples
    --------
    >>> from fl_lowrank import Svd, received
    >>> x = torch.tensor([[1.0, 2.0], [2.0, 4.0], [3.0, 6.0]])  # of rank 1
    >>> received(Root(Svd(rank=1)), x).round()
    tensor([[1., 2.],
            [2., 4.],
            [3., 6.]])
    """

    name: ClassVar[str] = "root"
    example_specs: ClassVar[tuple[str, ...]] = (
        "root(inner=svd(rank=4) >> uniform(bits=8))",
    )
    kind: ClassVar[Kind] = ROOT

    inner: Compressor
    floor: float = 0.1

    def __post_init__(self) -> None:
        if not 0.0 <= self.floor < 1.0:
            msg = f"root: expected a floor in [0, 1), found {self.floor}; try 0.1"
            raise SettingError(msg)
        wrong = _find_zeroing_component(self.inner)
        if wrong is not None:
            msg = (
                f"root: {wrong} sets many entries to zero, which makes dividing by "
                "them unstable; use a low-rank method such as svd(rank=4) >> "
                f"uniform(bits=8), uniform with at least {_MIN_BITS} bits, natural "
                "or f16"
            )
            raise SettingError(msg)
        if self.floor == 0.0 and not self.inner.elementwise:
            msg = (
                f"root: {self.inner} may bring entries close to zero, which makes "
                "dividing by them unstable; set a floor, for example floor=0.1"
            )
            raise SettingError(msg)

    @property
    def elementwise(self) -> bool:
        """Whether entries are encoded independently, which requires ``floor=0``."""
        return self.floor == 0.0

    @property
    def is_low_rank(self) -> bool:
        """Whether the roots are compressed by a low-rank method."""
        first = self.inner
        while isinstance(first, Then):
            first = first.outer
        return isinstance(first, _LOW_RANK)

    def guarantee(self, shape: Shape) -> Guarantee:
        """Return the bound on the error from rounding and from the floor."""
        match self.inner.guarantee(shape):
            case Exact():
                error = 0.0
            case Contractive(delta) if isinstance(self.inner, F16):
                error = 2.0 * (1.0 - delta) ** 0.5
            case _:
                return NoGuarantee("squaring amplifies the error of large roots")
        return Contractive(1.0 - (error + self.floor**2 + _ROUNDING) ** 2)

    def init(self, shape: Shape) -> State:
        """Return the initial state of the inner compressor."""
        return self.inner.init(shape)

    def importance(self, shape: Shape) -> Importance | None:
        """Describe the inner compressor's importance weights (it never has any)."""
        return self.inner.importance(shape)

    def encode(self, x: Tensor, state: State, rng: Rng) -> tuple[Payload, State]:
        """Compress the signed roots."""
        work = check_input(self.name, x).to(working_dtype(x.dtype))
        root = work.abs().sqrt_().copysign_(work)
        floor = 0.0 if bool((work < 0.0).any()) else self.floor
        inner, state = self.inner.encode(root, state, rng)
        sent = torch.tensor([floor], dtype=torch.float32)
        return build_payload(ROOT, x, floor=sent, inner=inner), state

    @staticmethod
    def decode(payload: Payload) -> Tensor:
        """Clamp the roots to the floor and square them."""
        root, floor = payload.tensor("inner"), payload.tensor("floor")
        require_valid(
            root.numel() == payload.numel
            and root.is_floating_point()
            and floor.numel() == 1
            and 0.0 <= float(floor) < 1.0,
            payload,
            f"{root.numel()} roots with a floor of {floor.tolist()[:3]}",
        )
        root = root.to(working_dtype(payload.dtype))
        if float(floor) > 0.0 and root.numel():
            root = root.clamp(min=0.0)
            root = root.clamp(min=float(floor) * float(root.mean(dtype=torch.float64)))
        return cast_and_reshape(payload, root * root.abs())


def _find_zeroing_component(compressor: Compressor) -> Compressor | None:
    """Return the component of a compressor that sets many entries to zero, if any."""
    if isinstance(compressor, _LOW_RANK):
        return None
    match compressor:
        case Then():
            return _find_zeroing_component(compressor.outer) or _find_zeroing_component(
                compressor.inner
            )
        case Flat():
            return _find_zeroing_component(compressor.inner)
        case BySize():
            return _find_zeroing_component(compressor.small) or _find_zeroing_component(
                compressor.large
            )
        case Identity() | F16() | Natural():
            return None
        case Uniform() if compressor.bits >= _MIN_BITS:
            return None
    return compressor
