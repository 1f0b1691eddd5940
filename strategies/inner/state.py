"""Saves the state of the inner strategy in checkpoints, and restores it."""

from collections.abc import Mapping, Sequence
from copy import copy
from dataclasses import dataclass
from enum import Enum
from functools import partial
from inspect import isroutine
from itertools import chain, repeat
from logging import WARNING, Logger
from pathlib import PurePath
from typing import Any

import numpy as np
import torch
from flwr.app import ArrayRecord
from flwr.serverapp.strategy import Strategy
from torch.optim.lr_scheduler import LRScheduler

from fl_lowrank.errors import SettingError
from fl_lowrank.flower.conversions import snapshot
from fl_lowrank.flower.internals import log
from fl_lowrank.flower.serialization import is_serializable, pack, unpack

from .held import find_held_strategies, unwrap_strategies
from .plain_values import from_plain, to_plain
from .round_hook import RoundHook

#: Objects that are saved through their ``state_dict``.
_STATEFUL = (torch.nn.Module, torch.optim.Optimizer, LRScheduler)
#: Key that marks the ``state_dict`` of such an object among the saved attributes.
_STATE_DICT = "__state_dict__"
#: Key that lists the attributes that could not be saved.
_UNSAVED = "__unsaved__"
#: Key of the held strategies' attributes by path, among those of the outermost one.
_HELD = "__held__"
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
_NOT_HELD = (
    "Compressed: the checkpoint holds the state of %s, but there is no such strategy "
    "yet, so that state is lost; create the strategy in __init__"
)


@dataclass(frozen=True)
class _Link:
    """Stands for a strategy that is saved by itself, in an attribute that refers to it.

    A link counts as a setting, but cannot be saved. A resume therefore warns if the
    attribute has come to refer to another strategy.
    """

    path: str


#: The link for each saved strategy, by the strategy's ``id``.
type _Links = Mapping[int, _Link]


class InnerState:
    """Saves and restores the attributes of a strategy, and of those it wraps or holds.

    An attribute is saved if it holds arrays (server momentum, the current model) or
    Flower's records, a plain value that has changed since the start (an adaptive
    clipping norm), or a PyTorch module, optimizer or learning rate scheduler. Frozen
    parameters of a module, settings and functions are not saved: the resuming strategy
    provides them. Any other attribute is named in a warning on resume. A held strategy
    is saved under the path that it had at the start. A tensor is restored on the CPU if
    its device is not available.

    A custom loop writes its checkpoint within a round, and a resume repeats that round.
    The checkpoint then holds the attributes from before that round's call of
    ``configure_train``, whose changes would otherwise apply twice. The server
    therefore keeps up to two copies of the saved attributes in RAM.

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
    #: The path, the object and the initial values of each held strategy.
    _held: Sequence[tuple[str, object, dict[str, Any]]] = ()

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
        held = find_held_strategies(self._layers[0]) if self._layers else {}
        self._held = [(path, strategy, {}) for path, strategy in held.items()]
        links = self._list_links()
        self._first = [_record_initial_values(layer, links) for layer in self._layers]
        for _, strategy, first in self._held:
            first.update(_record_initial_values(strategy, links))

    def _list_links(self) -> _Links:
        paths = {id(x): "strategy." * depth for depth, x in enumerate(self._layers)}
        paths |= {id(strategy): path for path, strategy, _ in self._held}
        return {key: _Link(path) for key, path in paths.items()}

    def record_configuring(self) -> None:
        """Copy the state, since ``configure_train`` is about to run."""
        self._before_configuring = _copy_plain(self._read_state())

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
        links = self._list_links()
        state: list[list[Any]] = [
            [type(layer).__name__, _save_attributes(layer, first, links)]
            for layer, first in zip(self._layers, self._first, strict=True)
        ]
        if self._held:
            state[0][1][_HELD] = {
                path: _save_attributes(strategy, first, links)
                for path, strategy, first in self._held
            }
        return state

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
        links = self._list_links()
        for layer, (_, values) in zip(self._layers, plain, strict=True):
            _restore_attributes(layer, values, links)
        if plain:
            self._restore_held(plain[0][1].get(_HELD, {}), links)

    def _restore_held(self, saved: Mapping[str, dict[str, Any]], links: _Links) -> None:
        """Restore the held strategies, and warn of the paths that either side lacks."""
        held = {path: strategy for path, strategy, _ in self._held}
        for path, strategy in held.items():
            if path in saved:
                _restore_attributes(strategy, saved[path], links)
        for text, paths in (
            (_NOT_SAVED, held.keys() - saved.keys()),
            (_NOT_HELD, saved.keys() - held.keys()),
        ):
            if paths:
                names = (f"{self._names[0]}.{path}" for path in sorted(paths))
                log(WARNING, text, ", ".join(names))

    @property
    def _names(self) -> list[str]:
        return [type(layer).__name__ for layer in self._layers]


def _copy_plain(value: Any) -> Any:
    """Copy a plain value one array at a time, which needs little further RAM."""
    if isinstance(value, dict):
        return {key: _copy_plain(item) for key, item in value.items()}
    if isinstance(value, list):
        return [_copy_plain(item) for item in value]
    if isinstance(value, int | float | str | None):
        return value
    if isinstance(value, ArrayRecord):
        return snapshot(value)
    return unpack(b"".join(pack(value)))


def _list_attributes(strategy: object, links: _Links) -> dict[str, Any]:
    """Return a strategy's attributes, except our hook and the strategy it wraps."""
    wrapped = {id(layer) for layer in unwrap_strategies(strategy)}
    return {
        name: _insert_links(value, links)
        for name, value in vars(strategy).items()
        if id(value) not in wrapped and not isinstance(value, RoundHook)
    }


def _insert_links(value: Any, links: _Links) -> Any:
    """Replace the saved strategies in an attribute, also in a list, tuple or dict."""
    if isinstance(value, list | tuple | dict):
        items = [*chain(*value.items())] if isinstance(value, dict) else value
        if any(id(item) in links for item in items):
            return [links.get(id(item), item) for item in items]
    return links.get(id(value), value)


def _record_initial_values(strategy: object, links: _Links) -> dict[str, Any]:
    """Return the attributes that need no saving while they stay as they are."""
    return {
        name: to_plain(value)  # a copy, because a list may grow in place
        for name, value in _list_attributes(strategy, links).items()
        if _is_setting(value)
    }


def _save_attributes(
    strategy: object, initial: dict[str, Any], links: _Links
) -> dict[str, Any]:
    """Return the attributes that differ from the ``initial`` ones, in plain form."""
    saved, unsaved = dict[str, Any](), list[str]()
    for name, value in _list_attributes(strategy, links).items():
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


def _restore_attributes(strategy: object, saved: dict[str, Any], links: _Links) -> None:
    """Restore the saved attributes, and warn of state that the checkpoint lacks."""
    lost = set(saved.get(_UNSAVED, ()))
    # The checkpoint may also lack an attribute without listing it.
    attributes = _list_attributes(strategy, links).items()
    lost |= {n for n, value in attributes if n not in saved and not _is_setting(value)}
    for name, plain in saved.items():
        if name not in (_UNSAVED, _HELD):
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
        return kind(
            map(_restore_into, chain(current, repeat(None)), saved, strict=False)
        )
    return saved


def _is_setting(value: object) -> bool:
    """Return whether a value is small, and a comparison would show a change."""
    if isinstance(value, dict):
        return all(map(_is_setting, value.values()))
    if isinstance(value, list | tuple):
        return all(map(_is_setting, value))
    is_scalar = isinstance(value, bool | int | float | str | np.generic | None)
    return is_scalar or isinstance(value, (*_CONSTANT, _Link)) or isroutine(value)
