"""The registry of models, and a function that builds them."""

from typing import Protocol

import torch
from torch import nn

from ..errors import SimulationError, choose
from ..settings.sources import is_source
from .custom import build_custom_model
from .lenet import LeNet
from .residual import GroupNormResNet, Residual
from .sequential import Convolution, Sequential
from .transformer import Transformer


class Architecture(Protocol):
    """A network that can be built for any shape of samples."""

    @property
    def needs_images(self) -> bool:
        """Whether samples must have the shape (channels, height, width)."""
        ...

    def build(self, input_shape: tuple[int, ...], num_classes: int) -> nn.Module:
        """Build the model, initialized from PyTorch's global generator."""
        ...


#: An attribute that marks the models of `MODELS`, and their copies.
_BUILTIN_MARK = "is_simulations_builtin"
_DIGITS_CONVOLUTIONS = (Convolution(16, 3), Convolution(32, 3, pool=True))

MODELS: dict[str, Architecture] = {
    "logistic": Sequential(),
    "mlp": Sequential((), (128,)),
    "digits-cnn": Sequential(_DIGITS_CONVOLUTIONS, (96,)),
    "digits-cnn-bn": Sequential(_DIGITS_CONVOLUTIONS, (96,), batch_norm=True),
    "lenet": LeNet(),
    "cnn": Sequential(
        (Convolution(32, 5, pool=True), Convolution(64, 5, pool=True)), (452,)
    ),
    "resnet20": Residual(widths=(16, 32, 64), blocks=3, projections=False),
    "resnet18": Residual(widths=(64, 128, 256, 512), blocks=2, projections=True),
    "resnet18-gn": GroupNormResNet(),
    "resnet18-narrow": Residual(widths=(16, 32, 64, 128), blocks=2, projections=True),
    "transformer": Transformer(width=64),
    "transformer-wide": Transformer(width=128),
}


def build_model(
    name: str,
    input_shape: tuple[int, ...],
    num_classes: int,
    seed: int,
    dtype: torch.dtype = torch.float32,
    *,
    keeps_one_output: bool = True,
) -> nn.Module:
    """Build a model by name or source; its initial weights depend only on the seed.

    `input_shape` is (channels, height, width), or (features,) for `logistic`. `dtype`
    is that of the samples. With `keeps_one_output` and two classes, a source keeps its
    default ``num_classes=1``.
    """
    if is_source(name):
        return build_custom_model(
            name,
            input_shape,
            num_classes,
            seed,
            dtype,
            keeps_one_output=keeps_one_output,
        )
    architecture = choose(MODELS, name, "model")
    if architecture.needs_images and len(input_shape) != 3:
        raise SimulationError(
            f"model {name!r} expects images (channels, height, width), found samples "
            f"of shape {tuple(input_shape)}: choose model 'logistic' or 'mlp'."
        )
    with torch.random.fork_rng(devices=[]):
        torch.default_generator.manual_seed(seed)
        model = architecture.build(input_shape, num_classes)
    setattr(model, _BUILTIN_MARK, True)
    return model


def is_builtin(model: nn.Module) -> bool:
    """Return whether `build_model` has built a model from `MODELS`."""
    return hasattr(model, _BUILTIN_MARK)
