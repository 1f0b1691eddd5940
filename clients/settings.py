"""Checks and converts the arguments of `CompressionMod`, without importing PyTorch."""

import sys
from collections.abc import Callable, Mapping, Sequence
from io import BytesIO
from typing import Any, Protocol, runtime_checkable

import numpy as np
from flwr.app import Array, ArrayRecord

from fl_lowrank.errors import SettingError
from fl_lowrank.parsing.names import find, format_choices

DEVICES = ("auto", "cpu", "cuda")


class TorchModule(Protocol):
    """Stands for ``torch.nn.Module`` in annotations."""

    def state_dict(self) -> Mapping[str, Any]:
        """Return the module's tensors."""


@runtime_checkable
class KerasModel(Protocol):
    """A model of Keras, which is recognized without importing that package."""

    def get_weights(self) -> Sequence[Any]:
        """Return the model's arrays."""


#: The forms in which apps have a model.
type AnyModel = (
    ArrayRecord | Mapping[str, Any] | Sequence[Any] | TorchModule | KerasModel
)
#: A model, or a function that returns one; it may take the Context.
type InitialSetting = AnyModel | Callable[..., AnyModel]


def check_gradient(gradient: object) -> None:
    """Raise `SettingError` unless ``gradient`` is a function or None."""
    if hasattr(gradient, "metadata"):  # a message: Flower has called the class as a mod
        msg = (
            "CompressionMod: expected an instance in mods, found the class; add the "
            "brackets: mods=[CompressionMod()]"
        )
        raise SettingError(msg)
    if gradient is not None and not callable(gradient):
        msg = (
            "CompressionMod: expected gradient to be a function, found "
            f"{gradient!r}; compressors are settings of the server: "
            "Compressed(FedAvg(), uplink=...)"
        )
        raise SettingError(msg)


def parse_device(name: str) -> str:
    """Parse the name of one of `DEVICES`; raise `SettingError` for any other."""
    device = find(str(name), DEVICES)
    if device is None:
        msg = f"device: found {name!r}; {format_choices(str(name), DEVICES)}"
        raise SettingError(msg)
    return device


def parse_initial_arrays(
    setting: InitialSetting | bool | None,
) -> InitialSetting | bool | None:
    """Copy a model, because training may change it; return other settings unchanged.

    Raises
    ------
    SettingError
        If the setting is not a model, a function, a bool or None.
    """
    if isinstance(setting, bool | type | None):
        return setting
    is_model = _is_instance(setting, "torch.nn", "Module") or isinstance(
        setting, KerasModel
    )
    return setting if callable(setting) and not is_model else copy_to_record(setting)


def copy_to_record(model: Any) -> ArrayRecord:
    """Convert a model of any form; the arrays of a list are named by their indices."""
    if _is_instance(model, "torch.nn", "Module"):
        model = model.state_dict()
    elif isinstance(model, KerasModel):
        model = model.get_weights()
    if hasattr(model, "tensor_type") and hasattr(model, "tensors"):  # legacy Parameters
        model = [np.load(BytesIO(data)) for data in model.tensors]
    if isinstance(model, Sequence) and not isinstance(model, str | bytes):
        model = dict(enumerate(model))
    if not isinstance(model, Mapping):
        msg = (
            "CompressionMod: expected initial_arrays to be an ArrayRecord, a "
            "state_dict, a list of arrays, a module or a Keras model, or a function "
            f"that returns one; found {type(model).__name__}"
        )
        raise SettingError(msg)
    return ArrayRecord({str(name): _to_array(x) for name, x in model.items()})


def _to_array(x: Any) -> Array:
    if _is_instance(x, "torch", "Tensor"):  # Flower's records cannot hold bfloat16
        x = (x.float() if str(x.dtype) == "torch.bfloat16" else x).numpy(force=True)
    return x if isinstance(x, Array) else Array(np.asarray(x))


def _is_instance(value: object, module: str, name: str) -> bool:
    """Test for a class without importing it; before its import, it has no instances."""
    return isinstance(value, getattr(sys.modules.get(module), name, ()))
