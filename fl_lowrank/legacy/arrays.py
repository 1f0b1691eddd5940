"""Converts between the unnamed tensors of the legacy API and named arrays."""

import re
from collections.abc import Iterable, Mapping, Sequence
from itertools import groupby
from typing import Any

from flwr.app import Array, ArrayRecord
from numpy.lib import format as npy
from numpy.typing import NDArray

from ..errors import InputError, SettingError, WireError
from ..flower.conversions import holds_numbers, views_of, widen_half
from ..flower.internals import NUMPY
from ..flower.npy import parse_header
from ..plan.facts import APPENDED, Patterns
from ..plan.relations import find_companions

#: The shapes of a model's arrays; None for an array whose length may vary freely.
type Shapes = tuple[tuple[int, ...] | None, ...]


def to_record(
    tensors: Sequence[bytes], tensor_type: str, names: Sequence[str] = ()
) -> ArrayRecord | None:
    """Return the tensors as a record, without a copy; None if they are unreadable.

    The first arrays get the ``names``, and the others are named by their indices. A
    tensor in the app's own serialization becomes an opaque array.
    """
    if tensor_type != NUMPY or not all(tensors):
        return None
    record = ArrayRecord()
    try:
        for i, data in enumerate(tensors):
            name = names[i] if i < len(names) else str(i)
            if not data.startswith(npy.MAGIC_PREFIX):
                record[name] = Array("", (), "bytes", data)
            elif data.startswith(npy.magic(1, 0)):
                start = 10 + int.from_bytes(data[8:10], "little")
                shape, _, dtype = parse_header(data[:start])
                record[name] = Array(str(dtype), shape, NUMPY, data)
            else:
                return None
        views_of(record)  # checks the sizes
    except InputError, TypeError, ValueError, WireError:
        return None
    return record


def to_tensors(record: ArrayRecord) -> list[bytes]:
    """Return the arrays of a record as tensors of the legacy API, without a copy."""
    return [array.data for array in record.values()]


class ModelNamer:
    """Gives the models of a run stable names and dtypes.

    An array is named by its index. BatchNorm statistics and counters also get the
    suffix that PyTorch gives them, as in ``"4.running_var"``, so that they are sent
    losslessly like those of a named model.

    Arrays that follow those of the global model get the suffix `APPENDED`, and are sent
    exactly, since they may hold anything. Control variates, which repeat the model's
    shapes, are the exception.

    Legacy strategies such as FedAdam return float64. This would double the byte budget
    and restart the downlink. As in the Message API, floats are therefore sent in their
    initial dtypes, or in float32 once a float16 array has become wider.

    Parameters
    ----------
    rules : sequence of str
        Patterns of the uplink's rules. An index that they name gets no suffix.
    """

    def __init__(self, rules: Sequence[str] = ()) -> None:
        self._patterns = Patterns(rules=tuple(rules))
        #: The name and dtype of each array, by the shapes of a model.
        self._forms: dict[Shapes, list[tuple[str, str]]] = {}
        self._global_model: Shapes = ()

    def note_global_model(self, record: ArrayRecord) -> None:
        """Record which arrays the global model has, to recognize appended ones.

        A list that merely shrinks is still the same model. Arrays that join the global
        model count as if the first one had held them.
        """
        shapes, known = _shapes(record), self._global_model
        if shapes != known[: len(shapes)]:
            self._global_model = shapes

    def remember(self, model: ArrayRecord) -> None:
        """Use the names and dtypes of ``model`` for all models with the same shapes."""
        form = [(name, array.dtype) for name, array in model.items()]
        self._forms.setdefault(_shapes(model), form)

    def name(self, record: ArrayRecord, *, restores_dtypes: bool) -> ArrayRecord:
        """Name a record from `to_record`, and optionally restore its initial dtypes."""
        shapes, arrays = _shapes(record), list(record.values())
        if shapes not in self._forms:
            names = name_statistics(list(views_of(record).values()))
            self.remember(ArrayRecord(dict(zip(names, arrays, strict=True))))
        named, count = ArrayRecord(), len(self._global_model)
        if not count or shapes[:count] != self._global_model:
            count = len(arrays)
        companions = find_companions(
            {str(i): shape or () for i, shape in enumerate(shapes)}
        )
        for array, (name, dtype) in zip(arrays, self._forms[shapes], strict=True):
            are_floats = array.dtype.startswith("float") and dtype.startswith("float")
            wide = widen_half(dtype)
            if restores_dtypes and are_floats and array.dtype not in (dtype, wide):
                array = Array(array.numpy().astype(wide))
            # Other names are those of BatchNorm statistics, which are exact already.
            if (
                len(named) >= count
                and name.isdigit()
                and name not in companions
                and not self._patterns.is_named(name)
            ):
                name += APPENDED
            named[name] = array
        return named


def name_statistics(arrays: Sequence[NDArray[Any]]) -> list[str]:
    """Name arrays by their indices, with suffixes for BatchNorm statistics.

    PyTorch and Keras list a BatchNorm layer as vectors of one length: scale and offset
    if the layer has them, then mean and variance. PyTorch adds a scalar counter. A
    variance is recognized by its position, and by having no negative entry. A vector
    that is mistaken for one only costs its bytes.
    """
    names = [str(i) for i in range(len(arrays))]
    for shape, group in groupby(range(len(arrays)), lambda i: arrays[i].shape):
        vectors = list(group)
        if len(shape) != 1:
            continue
        after = vectors[-1] + 1
        has_counter = after < len(arrays) and _is_count(arrays[after])
        # Keras may list several layers in a row, each with four vectors.
        while vectors:
            # Without a counter, two vectors alone are too little evidence.
            min_vectors = 2 if has_counter else 3
            if len(vectors) < min_vectors or not _is_variance(arrays[vectors[-1]]):
                break
            names[vectors[-2]] += ".running_mean"
            names[vectors[-1]] += ".running_var"
            if has_counter:
                names[after] += ".num_batches_tracked"
            vectors, has_counter = vectors[:-4], False
    return names


def resolve_indices(
    setting: str, patterns: Iterable[str], model: Mapping[str, Array]
) -> tuple[str, ...]:
    """Replace indices, which may be negative, by array names; keep other patterns.

    Raises
    ------
    SettingError
        If an index is out of range.
    """
    names, resolved = list(model), []
    for pattern in patterns:
        if re.fullmatch(r"-?[0-9]{1,18}", pattern):
            if not -len(names) <= int(pattern) < len(names):
                msg = (
                    f"Compressed: expected {setting} to hold indices of the model's "
                    f"{len(names)} arrays, found {pattern}; count from 0, or from -1 "
                    "for the last array"
                )
                raise SettingError(msg)
            pattern = names[int(pattern)]
        resolved.append(pattern)
    return tuple(resolved)


def _shapes(model: ArrayRecord) -> Shapes:
    return tuple(
        None
        if array.dtype == "uint8" or not holds_numbers(array)
        else tuple(array.shape)
        for array in model.values()
    )


def _is_variance(x: NDArray[Any]) -> bool:
    return x.dtype.kind == "f" and bool((x >= 0.0).all() and x.any())


def _is_count(x: NDArray[Any]) -> bool:
    """Return whether an array is one integer; floats may be trained scalars."""
    return x.size == 1 and x.dtype.kind in "iu"
