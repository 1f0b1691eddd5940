"""CPU fallback for tensors on Apple's MPS backend.

Most compressors compute in float64, which MPS does not support. The library's entry
points therefore copy MPS tensors to the CPU. The resulting payloads and compressor
states are CPU tensors, and so are decoded tensors. Only ``CompressedMean.decode``
returns its result on MPS.
"""

from collections.abc import Callable, Mapping
from functools import wraps
from typing import Any

from torch import Tensor


def move_off_mps(x: Tensor) -> Tensor:
    """Return a CPU copy of an MPS tensor, and any other tensor unchanged."""
    return x.detach().cpu() if x.is_mps else x


def with_cpu_fallback[**P, R](function: Callable[P, R]) -> Callable[P, R]:
    """Decorate a function so that it receives CPU copies of its MPS arguments.

    Tensors directly inside a mapping, list or tuple are copied too. Arguments without
    MPS tensors are passed unchanged.
    """

    @wraps(function)
    def call(*args: Any, **kwargs: Any) -> R:
        moved = {name: _move_argument(value) for name, value in kwargs.items()}
        return function(*map(_move_argument, args), **moved)

    return call


def _move_argument(value: Any) -> Any:
    if isinstance(value, Mapping) and hasattr(value, "layout"):
        return value  # a lazy mapping, whose tensors a look would load
    if isinstance(value, Mapping) and any(map(_is_on_mps, value.values())):
        return {name: _move_argument(item) for name, item in value.items()}
    if isinstance(value, list | tuple) and any(map(_is_on_mps, value)):
        return [_move_argument(item) for item in value]
    return move_off_mps(value) if isinstance(value, Tensor) else value


def _is_on_mps(value: object) -> bool:
    return isinstance(value, Tensor) and value.is_mps
