"""Load the arrays of a message into a model, and count a model's bytes."""

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor, nn

from .table import is_builtin

#: Bounds the relative rounding error of a mean of equal values in float64.
_MEAN_ERROR = 1e-13


def load_state(model: nn.Module, arrays: Mapping[str, Tensor]) -> None:
    """Load arrays with the model's own metadata, and round averaged integers.

    A message lacks the versions that some modules read from a state dict. Flower
    averages integers as floats, and PyTorch would truncate an index of 6.999 to 6.
    """
    if is_builtin(model):
        model.load_state_dict(arrays)
        return
    state = model.state_dict()
    for name, own in state.items():
        x = arrays[name]
        if x.is_floating_point() and not own.is_floating_point():
            # Rounding cannot restore a large constant, such as a hash's multiplier.
            is_same = torch.isclose(x.double(), own.cpu().double(), _MEAN_ERROR, 0.0)
            x = torch.where(is_same, own.cpu(), x.round().to(own.dtype))
        state[name] = x
    model.load_state_dict(state)


def describe_frozen(model: nn.Module) -> dict[str, Any] | None:
    """Return the names and bytes of the frozen parameters; None if there are none."""
    state = model.state_dict(keep_vars=True)
    parameters = {name: x for name, x in state.items() if isinstance(x, nn.Parameter)}
    sizes = {name: x.nbytes for name, x in parameters.items() if not x.requires_grad}
    if not (total := sum(sizes.values())):
        return None
    return {"arrays": list(sizes), "bytes": total, "model_bytes": count_bytes(model)}


def count_bytes(model: nn.Module) -> int:
    """Return the size of a model's state dict."""
    return sum(x.nbytes for x in model.state_dict().values())
