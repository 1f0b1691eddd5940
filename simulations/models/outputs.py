"""Read a model's output as one logit for each class."""

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

from .state import load_state

_PROBABILITY_MARK = "simulations_probability_modes"
#: Keeps the logarithm and its gradient finite; `nn.BCELoss` has the same bound.
_MIN_PROBABILITY = 1e-12
#: A weighted mean of probabilities may exceed 1 by rounding.
_TOLERANCE = 1e-3
#: Standard deviations of the noise on the weights. Deep models overflow with the last.
_NOISE_SCALES = (0.0, 0.01, 0.1, 0.3, 1.0, 3.0, 10.0, 30.0)


def call_model(model: nn.Module, x: Tensor) -> Any:
    """Call a model on a copy of a batch, which the model may change in place."""
    output = model(x.to(get_device(model), copy=True))
    if isinstance(output, Mapping):
        return output.get("logits", output)
    return getattr(output, "logits", output)  # as in GoogLeNet


def get_device(model: nn.Module) -> torch.device:
    """Return the device of a model's parameters."""
    return next(model.parameters()).device


def has_one_output(output: Tensor, num_samples: int) -> bool:
    """Return whether an output has a single value for each sample."""
    return output.ndim <= 2 and output.numel() == num_samples


def to_logits(model: nn.Module, output: Tensor, num_samples: int) -> Tensor:
    """Return a logit for each class.

    A single value becomes two logits, whose cross-entropy is the binary cross-entropy.
    """
    if has_one_output(output, num_samples):
        column = output.reshape(-1, 1)
        if model.training not in getattr(model, _PROBABILITY_MARK, ()):
            return functional.pad(column, (1, 0))
        p = column.float().clamp(0, 1)
        return (torch.cat([1 - p, p], dim=1) + _MIN_PROBABILITY).log()
    if num_samples == 1 and output.ndim == 1:
        return output[None]  # the model's `squeeze()` has removed the batch axis
    return output


def compute_logits(model: nn.Module, x: Tensor) -> Tensor:
    """Move a batch to the model's device, and return its logits there."""
    return to_logits(model, call_model(model, x), len(x))


def mark_probabilities(model: nn.Module, modes: tuple[bool, ...]) -> None:
    """Declare for which values of ``model.training`` the output is a probability."""
    setattr(model, _PROBABILITY_MARK, modes)


@torch.no_grad()
def returns_probability(model: nn.Module, x: Tensor) -> bool:
    """Return whether the output stays between 0 and 1, whatever the weights are.

    An untrained model's logits may lie in that range too, and a sigmoid need not be a
    module, so this function tries weights with more and more noise.
    """
    state = {name: value.clone() for name, value in model.state_dict().items()}
    for scale in _NOISE_SCALES:
        for sign in (1, -1):
            generator = torch.Generator().manual_seed(0)
            for p in model.parameters():
                if p.requires_grad:
                    noise = torch.randn(p.shape, generator=generator)
                    p.add_(noise.to(p), alpha=sign * scale)
            try:
                output = call_model(model, x)
            except AssertionError, ValueError:
                continue  # the model rejects such weights, as a negative variance
            finally:
                load_state(model, state)
            if ((output - 0.5).abs() > 0.5 + _TOLERANCE).any():
                return False
    return True
