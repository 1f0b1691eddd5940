"""Saves the state of the inner strategy in checkpoints, and restores it."""

from __future__ import annotations

from copy import copy
from enum import Enum
from functools import partial
from inspect import isroutine
from itertools import chain, repeat
from logging import WARNING, Logger
from pathlib import PurePath
from typing import Any

import numpy as np
import torch
from flwr.serverapp.strategy import Strategy
from torch.optim.lr_scheduler import LRScheduler

from fl_lowrank.errors import SettingError
from fl_lowrank.flower.internals import log
from fl_lowrank.flower.serialization import is_serializable, pack, unpack

from .plain_values import from_plain, to_plain
from .round_hook import RoundHook
from .traits import unwrap_strategies

#: Objects that are saved through their ``state_dict``.
_STATEFUL = (torch.nn.Module, torch.optim.Optimizer, LRScheduler)
#: Key that marks the ``state_dict`` of such an object among the saved attributes.
_STATE_DICT = "__state_dict__"
#: Key that lists the attributes that could not be saved.
_UNSAVED = "__unsaved__"
#: Objects that cannot be saved, but have no state that changes in a run.
_CONSTANT = (type, partial, Enum, PurePath, Logger, np.dtype, torch.device, torch.dtype)
_NOT_SAVED = (
    "Compressed: the checkpoint does not hold %s, so any changes before the restart "
    "are lost; keep such state in arrays, numbers, lists, dicts or Flower's records"
)
_NOT_RESTORED = (
    "Compressed: the checkpoint holds the state of %s.%s, but the strategy has no such "
    "module, optimizer or scheduler yet, so that state is lost; create it in __init__"
)


class InnerState:
    """Saves and restores the attributes of a strategy and of the strategies it wraps.

    An attribute is saved if it holds arrays (server momentum, the current model) or
    Flower's records, a plain value that has changed since the start (an adaptive
    clipping norm), or a PyTorch module, optimizer or learning rate scheduler. Frozen
    parameters of a module, settings and functions are not saved: the resuming strategy
    provides them. Any other attribute is named in a warning on resume.

    A custom loop writes its checkpoint within a round, and a resume repeats that round.
    The checkpoint then holds the attributes from before that round's call of
    ``configure_train``, whose changes would otherwise apply twice.

    Parameters
    ----------
    strategy : Strategy, optional
        The strategy, before its first round; None for a loop without one.

    Raises
    ------
    SettingError
        If the strategy has a state that cannot be saved.
    """

    #: The state before the latest ``configure_train``, until its messages are sent.
    _before_configuring: list[list[Any]] | None = None
    #: The state before the round whose messages have been sent, until that round ends.
    _before_round: list[list[Any]] | None = None

    def __init__(self, strategy: Strategy | None) -> None:
        self._layers = list(unwrap_strategies(strategy))
        for layer in self._layers:
            if getattr(layer, "accountant", None) is not None:
                msg = (
                    f"Compressed: the privacy accountant of {type(layer).__name__} "
                    "cannot be saved; remove checkpoint= or accountant="
                )
                raise SettingError(msg)
        self.record_initial_values()

    def record_initial_values(self) -> None:
        """Take the present plain values for those that a resuming strategy provides."""
        self._first = [_record_initial_values(layer) for layer in self._layers]

    def record_configuring(self) -> None:
        """Copy the state, since ``configure_train`` is about to run."""
        self._before_configuring = unpack(b"".join(pack(self._read_state())))

    def record_training(self, *, is_new_round: bool) -> None:
        """Note that training messages are being sent."""
        if is_new_round:
            self._before_round = self._before_configuring
        self._before_configuring = None

    def record_round_end(self) -> None:
        """Note that a resume would no longer repeat the last round."""
        self._before_round = None

    def discard_copies(self) -> None:
        """Let the next checkpoint hold the present state."""
        self._before_round = self._before_configuring = None

    def state_dict(self) -> list[list[Any]]:
        """Return the class name and the saved attributes of each strategy."""
        return self._before_round or self._before_configuring or self._read_state()

    def _read_state(self) -> list[list[Any]]:
        return [
            [type(layer).__name__, _save_attributes(layer, first)]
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
            _restore_attributes(layer, values)

    @property
    def _names(self) -> list[str]:
        return [type(layer).__name__ for layer in self._layers]


def _list_attributes(strategy: object) -> dict[str, Any]:
    """Return a strategy's attributes, except our hook and the strategy it wraps."""
    wrapped = {id(layer) for layer in unwrap_strategies(strategy)}
    return {
        name: value
        for name, value in vars(strategy).items()
        if id(value) not in wrapped and not isinstance(value, RoundHook)
    }


def _record_initial_values(strategy: object) -> dict[str, Any]:
    """Return the attributes that need no saving while they stay as they are."""
    return {
        name: to_plain(value)  # a copy, because a list may grow in place
        for name, value in _list_attributes(strategy).items()
        if _is_setting(value)
    }


def _save_attributes(strategy: object, initial: dict[str, Any]) -> dict[str, Any]:
    """Return the attributes that differ from the ``initial`` ones, in plain form."""
    saved, unsaved = dict[str, Any](), list[str]()
    for name, value in _list_attributes(strategy).items():
        if isinstance(value, _STATEFUL):
            plain = {_STATE_DICT: to_plain(_state_dict(value))}
        else:
            plain = to_plain(value)
        if name in initial and _is_setting(value) and plain == initial[name]:
            continue
        if is_serializable(plain):
            saved[name] = plain
        else:
            unsaved.append(name)
    if unsaved:
        saved[_UNSAVED] = unsaved
    return saved


def _restore_attributes(strategy: object, saved: dict[str, Any]) -> None:
    """Restore the saved attributes, and warn of state that the checkpoint lacks."""
    lost = set(saved.get(_UNSAVED, ()))
    # Earlier releases saved fewer types, and did not list what they left out.
    attributes = _list_attributes(strategy).items()
    lost |= {n for n, value in attributes if n not in saved and not _is_setting(value)}
    for name, plain in saved.items():
        if name != _UNSAVED:
            _restore_attribute(strategy, name, from_plain(plain))
    if lost:
        names = ", ".join(f"{type(strategy).__name__}.{name}" for name in sorted(lost))
        log(WARNING, _NOT_SAVED, names)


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
        has_same_layout = current.shape == saved.shape and current.dtype == saved.dtype
        if is_trainable and has_same_layout:
            current.detach().copy_(saved.detach())
            return current
    elif isinstance(current, dict) and isinstance(saved, dict):
        restored = copy(current)
        restored.clear()
        for key, value in saved.items():
            restored[key] = _restore_into(current.get(key), value)
        return restored
    elif type(current) in (list, tuple) and isinstance(saved, list | tuple):
        # Earlier releases saved tuples as lists.
        kind = tuple if isinstance(saved, tuple) else type(current)
        return kind(map(_restore_into, chain(current, repeat(None)), saved))
    return saved


def _is_setting(value: object) -> bool:
    """Return whether a value is small, and a comparison would show a change."""
    if isinstance(value, dict):
        return all(map(_is_setting, value.values()))
    if isinstance(value, list | tuple):
        return all(map(_is_setting, value))
    is_scalar = isinstance(value, bool | int | float | str | np.generic | None)
    return is_scalar or isinstance(value, _CONSTANT) or isroutine(value)
