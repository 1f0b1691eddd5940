"""Build the user's own model."""

from __future__ import annotations

import inspect
from collections.abc import Callable

import torch
from torch import nn

from ..errors import SimulationError
from ..sources import open_source


def build_custom_model(
    source: str, input_shape: tuple[int, ...], num_classes: int, seed: int
) -> nn.Module:
    """Call the function or class that a source names; return its model on the CPU."""
    with open_source("model", source, seed) as build:
        if isinstance(build, nn.Module):
            raise SimulationError(
                "expected a function or class, found a model that is already built; "
                "name its class, or a function that builds it."
            )
        model = _call_builder(build, input_shape, num_classes)
        if not isinstance(model, nn.Module):
            raise SimulationError(
                f"expected a torch.nn.Module as result, found {type(model).__name__}."
            )
        if any(map(nn.parameter.is_lazy, [*model.parameters(), *model.buffers()])):
            model.eval()  # lazy layers create their weights in the first call
            model(torch.zeros(2, *input_shape))
        return model.cpu()


def _call_builder(
    build: Callable[..., object], input_shape: tuple[int, ...], num_classes: int
) -> object:
    """Pass `num_classes` if it is accepted, and `input_shape` only if it is named."""
    signature = inspect.signature(build)
    offered = {"input_shape": input_shape, "num_classes": num_classes}
    named = {k: value for k, value in offered.items() if k in signature.parameters}
    try:
        signature.bind(**named)
    except TypeError as error:
        raise SimulationError(
            f"{error}; only num_classes and input_shape are passed, so name a function "
            "that supplies the other arguments."
        ) from error
    if any(p.kind is p.VAR_KEYWORD for p in signature.parameters.values()):
        try:
            return build(**(named | {"num_classes": num_classes}))
        except TypeError as error:
            # The keywords may go on to a function that rejects this one.
            if "argument 'num_classes'" not in str(error):
                raise
    return build(**named)
