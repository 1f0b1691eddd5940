"""`Budget`: compression under a hard limit on the message size."""

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import ClassVar

import torch
from torch import Tensor

from ...errors import InputError, SettingError
from ...rng import Rng
from ...types import Compressor, Contractive, Guarantee, Payload, Shape, State
from ...wire import payloads
from .. import common
from ..combinators.then import Then
from ..quantization.natural import Natural
from ..sparse.topk import TopK
from .waterfill import Waterfill

METHODS = ("dither", "topk")
#: The search for k stops when it is within this fraction of the largest k that fits.
_TOLERANCE = 0.01


@dataclass(frozen=True)
class Budget(Compressor):
    """`Waterfill` with a hard limit on the message size, for any input.

    In a per-model rule, the limit applies to the entire message, including what other
    rules send. For a single tensor, it applies to that tensor's message.

    Guarantee: ``Contractive(1 / (3 d))``, since the largest entry is always sent; in
    practice the error is far smaller. Wire cost: at most ``bytes``, and up to 5% less.

    Parameters
    ----------
    bytes : int
        Maximum message size in bytes.
    method : str
        ``"topk"`` sends as many of the largest entries as fit, encoded as
        ``topk(...) >> natural()``. ``"dither"`` uses `Waterfill`, and falls back to
        ``"topk"`` if its message is too large.

    Raises
    ------
    InputError
        During encoding, if not even one entry fits.

    Examples
    --------
    >>> import torch
    >>> from fl_lowrank import pack, rng
    >>> x = torch.linspace(-1.0, 1.0, 1000)
    >>> payload, _ = Budget(bytes=100).encode(x, {}, rng.stream(0))
    >>> len(pack(payload)) <= 100
    True
    """

    name: ClassVar[str] = "budget"
    example_specs: ClassVar[tuple[str, ...]] = (
        "budget(bytes=2000)",
        "budget(bytes=20000)",
    )
    joins: ClassVar[bool] = True

    bytes: int
    method: str = field(default="dither", metadata={"choices": METHODS})

    def __post_init__(self) -> None:
        if self.method not in METHODS:
            msg = (
                f"{self.name}: there is no method {self.method!r}; expected one of "
                f"{', '.join(METHODS)}"
            )
            raise SettingError(msg)
        common.check_bytes(self.name, self.bytes)

    def guarantee(self, shape: Shape) -> Guarantee:
        """Return the bound that follows from sending the largest entry.

        Let the j largest of d entries be rounded to levels k, n > 0 of them nonzero,
        with a step below twice the largest entry, and let y be these j entries in units
        of the step. Then ``<y, k> >= |k|^2 / 2`` and
        ``|y|^2 <= 1.5 <y, k> + (j - n) / 4``, so the projection onto k retains
        ``1 / (j + 2)`` of their energy, which is at least j/d of the total. For a
        matrix sent as low-rank factors, the leading component is kept, which holds more
        energy.
        """
        d = max(math.prod(shape), 1)
        return Contractive(8.0 / 9.0 / d if self.method == "topk" else 1.0 / 3.0 / d)

    def init(self, shape: Shape) -> State:
        """Return the initial state of `Waterfill`, which stores the last step."""
        return {} if self.method == "topk" else self._waterfill.init(shape)

    def encode(self, x: Tensor, state: State, rng: Rng) -> tuple[Payload, State]:
        """Encode one tensor within the byte limit."""
        return self.encode_all([x], state, rng)

    def encode_all(
        self, tensors: Sequence[Tensor], state: State, rng: Rng
    ) -> tuple[Payload, State]:
        """Encode several tensors in one message within the byte limit."""
        if self.method != "topk":
            payload, state = self._waterfill.encode_all(tensors, state, rng)
            if len(payloads.pack(payload)) <= self.bytes:
                return payload, state
        first, *others = tensors
        x = torch.cat([x.reshape(-1) for x in tensors]) if others else first
        return self._encode_largest(x, rng), state

    @property
    def _waterfill(self) -> Waterfill:
        return Waterfill(bytes=self.bytes)

    def _encode_largest(self, x: Tensor, rng: Rng) -> Payload:
        """Encode as many of the largest entries as fit in the byte limit."""
        best, low, high = None, 0, max(x.numel(), 1) + 1
        k = min(self.bytes, high - 1)  # each entry takes about one byte
        while high - low > max(1.0, _TOLERANCE * low):
            payload, _ = Then(TopK(k=k), Natural()).encode(x, {}, rng)
            size = len(payloads.pack(payload))
            if size <= self.bytes:
                best, low = payload, k
            else:
                high = k
            k = round(k * self.bytes / size)
            if not low < k < high:
                k = (low + high) // 2
        if best is None:
            msg = (
                f"{self.name}: {self.bytes} bytes are too few; sending even one entry "
                f"of these tensors needs {size - self.bytes} more"
            )
            raise InputError(msg)
        return best
