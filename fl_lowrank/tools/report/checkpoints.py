"""Extraction of the model from a training checkpoint."""

from collections.abc import Iterator, Mapping

from ...errors import InputError
from .arrays import Array, is_array

#: Keys under which training frameworks save the model, the most likely first.
MODEL_KEYS = (
    *("state_dict", "model_state_dict", "model_state", "model", "net", "network"),
    "module",
)
#: Prefixes that DDP and ``torch.compile`` add to all parameter names.
WRAPPERS = ("module.", "_orig_mod.")
_NESTED = (Mapping, list, tuple)
_MAX_DEPTH = 32  # a list may contain itself


def arrays_in(found: object, name: str = "") -> dict[str, Array]:
    """Return the arrays in nested dictionaries and lists, by dotted name.

    If ``found`` is itself an array, it is returned under ``name``.

    Raises
    ------
    InputError
        If the dictionaries are nested too deeply.
    """
    return {".".join(path) or name: x for path, x in _walk(found, ())}


def model_in(found: object, name: str = "") -> tuple[dict[str, Array], dict[str, int]]:
    """Separate the model in a checkpoint from everything else.

    Returns
    -------
    tuple of dict
        The model's arrays under their original names, and the number of arrays in each
        ignored part of the checkpoint, such as the optimizer state.
    """
    if not isinstance(found, Mapping):
        return arrays_in(found, name), {}
    sizes = {key: len(arrays_in(part)) for key, part in found.items()}
    key = next(
        (k for k in MODEL_KEYS if sizes.get(k) and isinstance(found[k], Mapping)), None
    )
    if key is not None:
        model, left = model_in(found[key])
        others = [k for k in found if k != key]
    else:
        others = [k for k in found if _is_optimizer(found) or _is_optimizer(found[k])]
        left = {}
        model = arrays_in({k: v for k, v in found.items() if k not in others})
    left |= {str(k): sizes[k] for k in others if sizes[k]}
    return _unwrapped(model), left


def _walk(
    value: object, path: tuple[str, ...]
) -> Iterator[tuple[tuple[str, ...], Array]]:
    if is_array(value):
        yield path, value
    elif isinstance(value, _NESTED):
        if len(path) == _MAX_DEPTH:
            msg = f"expected arrays at most {_MAX_DEPTH} levels deep, found more"
            raise InputError(msg)
        parts = value.items() if isinstance(value, Mapping) else enumerate(value)
        for key, part in parts:
            yield from _walk(part, (*path, str(key)))


def _is_optimizer(value: object) -> bool:
    """Return whether a value is an optimizer state, or a list containing one."""
    if isinstance(value, list):
        return any(map(_is_optimizer, value))
    return isinstance(value, Mapping) and "param_groups" in value


def _unwrapped(model: dict[str, Array]) -> dict[str, Array]:
    """Remove the prefixes of wrappers from a model's names."""
    for prefix in WRAPPERS * 2:
        if all(name.startswith(prefix) for name in model):
            model = {name.removeprefix(prefix): x for name, x in model.items()}
    return model
