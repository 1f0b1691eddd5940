"""Finds the tensors of a PyTorch model that belong to the arrays of a message."""

import sys
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from logging import WARNING
from statistics import fmean
from typing import Any

from flwr.app import Context
from torch import Tensor, nn

from fl_lowrank.errors import InputError, SettingError
from fl_lowrank.numerics.entries import view_as_real
from fl_lowrank.research.importance.solver import format_names

from .run_log import log_once

_ADVICE = "pass names=[...] with the state_dict() name of each array, in their order"
_UNMATCHED = (
    "build_gradient_fn: the arrays %s get no gradient, because the model has no "
    "tensors with their names. If they are parameters of the model, %s"
)
_FROZEN_DEFAULT = (
    'build_gradient_fn: the peft adapter "default" is frozen while "%s" is trainable, '
    "and the arrays' names do not tell which adapter the client exchanges, so the "
    "importance weights may come from the wrong one. To choose the adapter, %s"
)


def parse_names(model: nn.Module, names: object) -> tuple[str, ...]:
    """Return ``names=`` as a tuple; raise `SettingError` unless the model has each."""
    if isinstance(names, str | set | frozenset) or not isinstance(names, Iterable):
        msg = (
            "build_gradient_fn: expected names to be a list, found "
            f"{type(names).__name__}; {_ADVICE}"
        )
        raise SettingError(msg)
    listed = tuple(map(str, names))
    known = _read_state(model) | _read_adapter(model)
    invalid = [n for n, count in Counter(listed).items() if count > 1 or n not in known]
    if invalid or not listed:
        msg = (
            f"build_gradient_fn: expected distinct names among {format_names(known)}, "
            f"found {format_names(invalid)}; {_ADVICE}"
        )
        raise SettingError(msg)
    return listed


def match_tensors(
    model: nn.Module,
    arrays: Mapping[str, Tensor],
    names: Sequence[str] | None,
    context: Context | None,
) -> dict[str, Tensor]:
    """Return the model's tensor for each array that belongs to the model.

    Raises
    ------
    InputError
        If no array belongs to the model, or if their shapes differ from the model's.
    """
    state = expected = _read_state(model)
    if names is None:
        candidates = list(_list_candidates(model, state, arrays))
    else:
        known = _read_adapter(model) | state
        expected = {name: known[name] for name in names}
        candidates = [expected]
        if not expected.keys() <= arrays.keys():
            candidates = [_match_by_position(arrays, [*expected.values()])]
    for tensors in candidates:
        if tensors and all(_has_shape(x, arrays[n]) for n, x in tensors.items()):
            if names is None:
                _report_unmatched(model, arrays, tensors, context)
            if not state.keys() >= set(names or tensors):
                _report_frozen_default(model, tensors, context)
            return tensors
    if names is None:  # the adapters may differ in rank
        _report_frozen_default(model, {}, context)
    msg = (
        f"build_gradient_fn: expected the model's arrays {_describe(expected)}, found "
        f"{_describe(arrays)}; pass the model whose state_dict() the client exchanges. "
        f"If the client renames the arrays, or sends a part as a list, {_ADVICE}"
    )
    raise InputError(msg)


def _list_candidates(
    model: nn.Module, state: dict[str, Tensor], arrays: Mapping[str, Tensor]
) -> Iterator[dict[str, Tensor]]:
    """Yield the usual ways in which clients assign arrays to a model's tensors."""
    adapter = {} if arrays.keys() <= state.keys() else _read_adapter(model)
    is_list = any(name.isdigit() and name not in state for name in arrays)
    if is_list:
        trainable = [x for x in model.parameters() if x.requires_grad]
        parts: list[Sequence[Tensor]] = [trainable, list(adapter.values())]
        if len(adapter) >= len(trainable) and set(adapter.values()) != set(trainable):
            parts.reverse()  # the trainable ones may be another adapter of these shapes
        yield _match_by_position(arrays, list(state.values()))
        yield _match_by_position(arrays, list(model.parameters()))
        yield from (_match_by_position(arrays, part) for part in parts)
    else:
        known = adapter | state
        yield {name: known[name] for name in arrays if name in known}


def _match_by_position(
    arrays: Mapping[str, Tensor], tensors: Sequence[Tensor]
) -> dict[str, Tensor]:
    """Match the first arrays; others, such as control variates, may follow them."""
    if len(arrays) < len(tensors):
        return {}
    return dict(zip(arrays, tensors, strict=False))


def _read_state(model: nn.Module) -> dict[str, Tensor]:
    state = model.state_dict(keep_vars=True)
    return {name: x for name, x in state.items() if isinstance(x, Tensor)}


def _read_adapter(model: nn.Module) -> dict[str, Tensor]:
    """Return the tensors of a peft adapter, named as by ``get_peft_model_state_dict``.

    These names do not tell adapters apart. As in peft's functions, ``"default"`` is
    chosen if it is in use, and otherwise the first adapter that is being trained.
    """
    peft = sys.modules.get("peft")  # an app with adapters has imported it
    if peft is None or (owner := _find_adapter_owner(peft, model)) is None:
        return {}
    state = _read_state(owner)
    tensors = set(state.values())
    adapters = {}
    for adapter, config in owner.peft_config.items():
        # Embeddings keep their names, and peft would query the Hub about them.
        named = peft.get_peft_model_state_dict(
            owner, dict(state), adapter, save_embedding_layers=False
        )
        if config.is_prompt_learning:  # peft returns a copy of the prompt
            prompt = f"prompt_encoder.{adapter}.embedding.weight"
            named["prompt_embeddings"] = state.get(prompt)
        if found := {name: x for name, x in named.items() if x in tensors}:
            adapters[adapter] = found
    if "default" in adapters and _uses_default_adapter(peft, owner):
        return adapters["default"]
    return max(adapters.values(), key=_compute_trainable_share, default={})


def _find_adapter_owner(peft: Any, model: nn.Module) -> Any:
    """Return the outermost module with peft's table of adapters, or None.

    An app may keep anything else under the name ``peft_config``.
    """
    tables = [m.peft_config for m in model.modules() if isinstance(m, peft.PeftModel)]
    for module in model.modules():
        table = getattr(module, "peft_config", None)
        if tables:
            is_owner = table is tables[0]
        else:  # peft can also inject adapters into any module
            configs = table.values() if isinstance(table, Mapping) else ()
            is_owner = any(isinstance(x, peft.PeftConfig) for x in configs)
        if is_owner:
            return module
    return None


def _uses_default_adapter(peft: Any, module: nn.Module) -> bool:
    """Return whether the adapter ``"default"`` is trainable or active."""
    is_trainable = "default" in _list_trainable_adapters(module)
    kinds = peft.PeftModel, peft.tuners.tuners_utils.BaseTunerLayer
    layers: list[Any] = [x for x in module.modules() if isinstance(x, kinds)]
    return is_trainable or any("default" in x.active_adapters for x in layers)


def _list_trainable_adapters(owner: Any) -> list[str]:
    trainable = (name for name, x in owner.named_parameters() if x.requires_grad)
    parts = {part for name in trainable for part in name.split(".")}
    return [adapter for adapter in owner.peft_config if adapter in parts]


def _compute_trainable_share(tensors: Mapping[str, Tensor]) -> float:
    return fmean(x.requires_grad for x in tensors.values())


def _report_unmatched(
    model: nn.Module,
    arrays: Mapping[str, Tensor],
    tensors: Mapping[str, Tensor],
    context: Context | None,
) -> None:
    """Warn about arrays without a tensor that fit a parameter without an array."""
    others = set(model.parameters()).difference(tensors.values())
    shapes = {
        x.shape for x in others if x.requires_grad and not nn.parameter.is_lazy(x)
    }
    unmatched = [n for n, x in arrays.items() if n not in tensors and x.shape in shapes]
    if unmatched:
        log_once(context, WARNING, _UNMATCHED % (format_names(unmatched), _ADVICE))


def _report_frozen_default(
    model: nn.Module, tensors: Mapping[str, Tensor], context: Context | None
) -> None:
    """Warn if the arrays may belong to a frozen ``"default"`` or to another adapter."""
    peft = sys.modules.get("peft")
    if peft is None or (owner := _find_adapter_owner(peft, model)) is None:
        return
    if set(tensors.values()).issuperset(owner.parameters()):
        return  # the client exchanges all adapters
    trainable = _list_trainable_adapters(owner)
    if trainable and "default" in owner.peft_config and "default" not in trainable:
        log_once(context, WARNING, _FROZEN_DEFAULT % (trainable[0], _ADVICE))


def _has_shape(x: Tensor, array: Tensor) -> bool:
    """Return whether an array fits a tensor; apps also send scalars as vectors."""
    return view_as_real(x).shape == array.shape or x.numel() == array.numel() == 1


def _describe(tensors: Mapping[str, Tensor]) -> str:
    return format_names(f"{name} {list(x.shape)}" for name, x in tensors.items())
