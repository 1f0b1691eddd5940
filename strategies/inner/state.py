"""Saves the state of the inner strategy in checkpoints, and restores it."""

from __future__ import annotations

from copy import copy, deepcopy
from itertools import chain, repeat
from logging import WARNING
from typing import Any

import numpy as np
import torch
from flwr.app import ArrayRecord
from flwr.serverapp.strategy import Strategy
from torch.optim.lr_scheduler import LRScheduler

from fl_lowrank.errors import SettingError
from fl_lowrank.flower.internals import log
from fl_lowrank.flower.serialization import is_serializable

from .traits import unwrap_strategies

#: Objects that are saved through their ``state_dict``.
_STATEFUL = (torch.nn.Module, torch.optim.Optimizer, LRScheduler)
#: Key that marks the ``state_dict`` of such an object among the saved attributes.
_STATE_DICT = "__state_dict__"
_NOT_RESTORED = (
    "Compressed: the checkpoint holds the state of %s.%s, but the strategy has no such "
    "module, optimizer or scheduler yet, so that state is lost; create it in __init__"
)


class InnerState:
    """Saves and restores the attributes of a strategy and of the strategies it wraps.

    An attribute is saved if it holds arrays (server momentum, the current model), a
    plain value that has changed since the start (an adaptive clipping norm), or a
    PyTorch module, optimizer or learning rate scheduler. Frozen parameters of a module,
    settings and functions are not saved: the resuming strategy provides them.

    Parameters
    ----------
    strategy : Strategy, optional
        The strategy, before its first round; None for a loop without one.

    Raises
    ------
    SettingError
        If the strategy has a state that cannot be saved.
    """

    def __init__(self, strategy: Strategy | None) -> None:
        self._layers = list(unwrap_strategies(strategy))
        for layer in self._layers:
            if getattr(layer, "accountant", None) is not None:
                msg = (
                    f"Compressed: the privacy accountant of {type(layer).__name__} "
                    "cannot be saved; remove checkpoint= or accountant="
                )
                raise SettingError(msg)
        # Deep copies, because a list may grow in place.
        self._first = [
            {
                name: deepcopy(value)
                for name, value in vars(layer).items()
                if is_serializable(value) and not _holds_arrays(value)
            }
            for layer in self._layers
        ]

    def state_dict(self) -> list[list[Any]]:
        """Return the class name and the saved attributes of each strategy."""
        return [
            [type(layer).__name__, _saved_attributes(layer, first)]
            for layer, first in zip(self._layers, self._first, strict=True)
        ]

    def load_state_dict(self, plain: list[list[Any]]) -> None:
        """Restore the attributes that `state_dict` returned.

        Raises
        ------
        SettingError
            If the checkpoint was written with another strategy.
        """
        wanted, present = [name for name, _ in plain], self._names
        if wanted != present:
            msg = (
                f"Compressed: the checkpoint was written with {' around '.join(wanted)}"
                f", found {' around '.join(present)}; resume with the same strategy"
            )
            raise SettingError(msg)
        for layer, (_, values) in zip(self._layers, plain, strict=True):
            for name, saved in values.items():
                _restore_attribute(layer, name, saved)

    @property
    def _names(self) -> list[str]:
        return [type(layer).__name__ for layer in self._layers]


def _saved_attributes(strategy: object, initial: dict[str, Any]) -> dict[str, Any]:
    """Select the attributes to save, given their ``initial`` values."""
    saved = dict[str, Any]()
    for name, value in vars(strategy).items():
        if isinstance(value, _STATEFUL):
            if is_serializable(state := _state_dict(value)):
                saved[name] = {_STATE_DICT: state}
        elif is_serializable(value) and (
            _holds_arrays(value) or name not in initial or value != initial[name]
        ):
            saved[name] = value
    return saved


def _state_dict(owner: Any) -> dict[str, Any]:
    """Return a ``state_dict``, without frozen parameters, which can be very large."""
    state: dict[str, Any] = owner.state_dict()
    if isinstance(owner, torch.nn.Module):
        for name, parameter in owner.named_parameters():
            if not parameter.requires_grad:
                state.pop(name, None)
    return state


def _restore_attribute(strategy: object, name: str, saved: Any) -> None:
    current = vars(strategy).get(name)
    if not (isinstance(saved, dict) and _STATE_DICT in saved):
        vars(strategy)[name] = _restore_into(current, saved)
    elif isinstance(current, torch.nn.Module):
        current.load_state_dict(saved[_STATE_DICT], strict=False)
    elif isinstance(current, _STATEFUL):
        current.load_state_dict(saved[_STATE_DICT])
    else:
        log(WARNING, _NOT_RESTORED, type(strategy).__name__, name)


def _restore_into(current: Any, saved: Any) -> Any:
    """Return the saved value, keeping what other objects rely on in the current one.

    Trainable tensors are overwritten in place, because an optimizer may refer to them.
    A dict keeps its class, such as `defaultdict`, and a tuple remains a tuple.
    """
    if isinstance(current, torch.Tensor) and isinstance(saved, torch.Tensor):
        is_trainable = current.is_leaf and current.requires_grad and saved.requires_grad
        if is_trainable and (current.shape, current.dtype) == (
            saved.shape,
            saved.dtype,
        ):
            current.detach().copy_(saved.detach())
            return current
    elif isinstance(current, dict) and isinstance(saved, dict):
        restored = copy(current)
        restored.clear()
        for key, value in saved.items():
            restored[key] = _restore_into(current.get(key), value)
        return restored
    elif type(current) in (list, tuple) and isinstance(saved, list):
        padded = chain(current, repeat(None))
        return type(current)(map(_restore_into, padded, saved))
    return saved


def _holds_arrays(value: object) -> bool:
    if isinstance(value, dict):
        return any(map(_holds_arrays, value.values()))
    if isinstance(value, list | tuple):
        return any(map(_holds_arrays, value))
    return isinstance(value, np.ndarray | torch.Tensor | ArrayRecord)
