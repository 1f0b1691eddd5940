"""Check for compressors whose payloads can be summed in compressed form."""

import torch

from ...compressors import decoders
from ...types import Additive, Compressor, Shape
from ...wire import payloads as wire
from .examples import examples, fresh, require, rng_for


def check_add_equals_sum_of_decodes(
    compressor: Compressor,
    shape: Shape,
    dtype: torch.dtype = torch.float32,
    device: torch.device | str = "cpu",
) -> None:
    """Check that a sum of `Additive` payloads decodes to the sum of their tensors.

    The inputs are x, -3x, x/4 and zero, because a sum of unrelated tensors could exceed
    the capacity of a sketch. The sum is serialized and parsed like any message.
    """
    if not isinstance(compressor, Additive):
        return
    for name, x in examples(shape, dtype, device).items():
        payloads = []
        for key, factor in enumerate((1.0, -3.0, 0.25, 0.0)):
            scaled = x * factor
            payload, _ = compressor.encode(
                scaled, fresh(compressor, scaled), rng_for(name, key)
            )
            payloads.append(payload)
        data = wire.pack(decoders.add(payloads))
        found = decoders.decode(decoders.unpack(data)).to("cpu", torch.float64)
        expected, allowed = torch.zeros_like(found), 0.0
        for payload in payloads:
            y = decoders.decode(payload).to("cpu", torch.float64)
            expected += y
            allowed += 8.0 * torch.finfo(dtype).eps * float(y.norm())
        off = float((found - expected).norm())
        require(
            off <= allowed,
            compressor,
            x,
            f"{name}: the sum is off by {off:.3g}, rounding explains {allowed:.3g}",
        )
