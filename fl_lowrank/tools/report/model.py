"""Per-tensor measurement of a compressed model update, without training."""

import itertools
import operator
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from ...compressors import decoders
from ...errors import InputError
from ...model.codec import ModelCodec, layout_of
from ...model.exact_arrays import as_payload, split_lossy_and_exact
from ...model.groups import ALL_ZERO
from ...plan.facts import OTHER_STATISTICS
from ...rng import Rng, stream
from ...types import Compressor
from ...wire import payloads
from ...wire.payloads import TensorLayout
from .arrays import Array, as_sent, is_array, is_mask
from .measuring import nmse
from .text import table

#: Rule for arrays that are sent losslessly; see `exact_arrays`.
_EXACT = "*: identity()"


@dataclass(frozen=True)
class TensorRow:
    """Measurements of one tensor, or of several that are encoded together."""

    names: tuple[str, ...]
    compressor: str
    numel: int
    dense_bytes: int
    size_bytes: int
    nmse: float


@dataclass(frozen=True)
class ModelReport:
    """The communication cost of one client update.

    Attributes
    ----------
    rows : tuple of TensorRow
        The compressed tensors in the order of the model, then the lossless ones.
    total_bytes : int
        Total size of the rows plus their framing. The header of a reply (about 100
        bytes) and Flower's overhead are not included.
    dense_bytes : int
        Uncompressed size of the model.
    """

    rows: tuple[TensorRow, ...]
    total_bytes: int
    dense_bytes: int

    def __str__(self) -> str:
        head = ("tensor", "entries", "raw bytes", "bytes", "ratio", "NMSE")
        framing = self.total_bytes - sum(row.size_bytes for row in self.rows)
        numel = sum(row.numel for row in self.rows)
        lines: list[tuple[str, ...]] = []
        for compressor, rows in itertools.groupby(self.rows, lambda r: r.compressor):
            lines += [(f"{compressor}:",), *map(_line, rows)]
        total = _sizes(self.dense_bytes, self.total_bytes)
        lines += [
            ("framing", "", "", f"{framing:,}", "", ""),
            ("total", f"{numel:,}", *total, ""),
        ]
        return table(head, lines)


def _line(row: TensorRow) -> tuple[str, ...]:
    more = f" and {len(row.names) - 1} more" if len(row.names) > 1 else ""
    sizes = _sizes(row.dense_bytes, row.size_bytes)
    return f"  {row.names[0]}{more}", f"{row.numel:,}", *sizes, f"{row.nmse:.3g}"


def _sizes(dense: int, size: int) -> tuple[str, str, str]:
    return f"{dense:,}", f"{size:,}", f"{dense / max(size, 1):.1f}"


def model_report(
    model: Mapping[str, Array | TensorLayout | Sequence[int]],
    spec: str | Compressor,
    exact: tuple[str, ...] = (),
    seed: int = 0,
) -> ModelReport:
    """Encode an update once, as a client would, and measure each tensor.

    Parameters
    ----------
    model : Mapping
        The arrays of an update; see `as_sent`. A shape (taken as float32) or a layout
        is filled with Gaussian values. Real updates have more structure, and often
        compress better.
    spec : str or Compressor
        A compressor or rules, as for `ModelCodec` and the ``uplink`` of a strategy.
    exact : tuple of str
        Name patterns of additional arrays to send losslessly. Integer arrays, BatchNorm
        running statistics and masks with infinite values always are.
    seed : int
        Random seed.

    Raises
    ------
    SpecError, SettingError
        If the spec string is invalid, or no rule matches a name.
    InputError
        If a tensor cannot be compressed; the message names the tensor.
    """
    update, rest, dense = split_update(model, exact, seed)
    rng = stream(seed, "report")
    sent, rows = _encode_and_measure(update, ModelCodec(spec), rng)
    framed, exact_rows = _encode_and_measure(rest, ModelCodec(_EXACT), rng)
    return ModelReport((*rows, *exact_rows), sent + framed, dense)


def split_update(
    model: Mapping[str, Array | TensorLayout | Sequence[int]],
    exact: tuple[str, ...],
    seed: int,
) -> tuple[dict[str, Tensor], dict[str, Tensor], int]:
    """Return the tensors to compress, the lossless ones, and the total raw size.

    The arguments are those of `model_report`.
    """
    tensors = {name: _tensor(name, value, seed) for name, value in model.items()}
    lossy, plain = split_lossy_and_exact(
        layout_of(tensors), (*OTHER_STATISTICS, *exact)
    )
    dense = sum(x.nbytes for x in tensors.values())
    for name in [name for name in lossy if is_mask(tensors[name])]:
        plain[name] = lossy.pop(name)
    update = {name: tensors[name].to(t.dtype) for name, t in lossy.items()}
    return update, {name: as_payload(tensors[name]) for name in plain}, dense


def _encode_and_measure(
    update: Mapping[str, Tensor], codec: ModelCodec, rng: Rng
) -> tuple[int, list[TensorRow]]:
    """Return the size of the message, and a row for each of its parts."""
    # Not codec.groups(): all-zero tensors are split off, and `Budget` chooses its own
    # groups.
    encoded, rows = codec.encode(update, {}, rng), []
    for group, payload in encoded.parts:
        x = torch.cat([update[name].reshape(-1) for name in group.names])
        dense = sum(update[name].nbytes for name in group.names)
        size = len(payloads.pack_body(payload))
        off = nmse(x, decoders.decode(payload).reshape(-1))
        text = "all zero" if group.compressor is ALL_ZERO else str(group.compressor)
        rows.append(TensorRow(group.names, text, x.numel(), dense, size, off))
    return len(encoded[0]), rows


def _tensor(
    name: str, value: Array | TensorLayout | Sequence[int], seed: int
) -> Tensor:
    """Return a tensor as it would be sent; fill a bare shape with Gaussian values."""
    if is_array(value):
        return as_sent(name, value)
    if isinstance(value, TensorLayout):
        shape, dtype = value.shape, value.dtype
    else:
        try:
            shape, dtype = tuple(map(operator.index, value)), torch.float32
        except TypeError:
            msg = (
                f"tensor {name!r}: expected an array or a shape such as (64, 32), "
                f"found a {type(value).__name__}"
            )
            raise InputError(msg) from None
    if dtype.is_complex:
        shape, dtype = (*shape, 2), dtype.to_real()
    if not dtype.is_floating_point:
        return torch.zeros(shape, dtype=dtype)
    return stream(seed, "stand-in", name).normal(*shape).to(dtype)
