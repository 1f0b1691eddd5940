"""End-to-end time to encode, transfer and decode an update, for each compressor."""

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from torch import Tensor

from ...errors import CompressionError
from ...model.codec import ModelCodec, layout_of
from ...numerics.entries import largest_magnitude
from ...rng import stream
from ...wire.payloads import TensorLayout
from .arrays import Array
from .catalogue import DEFAULT
from .measuring import best_of, nmse
from .model import split_update
from .text import paragraph, table

UNCOMPRESSED = "uncompressed"


@dataclass(frozen=True)
class Transfer:
    """Times in seconds for one update over a link, or why it was rejected."""

    text: str
    size_bytes: int = 0
    nmse: float = math.nan
    encode: float = math.nan
    send: float = math.nan
    decode: float = math.nan
    refusal: str = ""

    @property
    def total(self) -> float:
        """The sum of all times; infinite if the compressor rejected the update."""
        return math.inf if self.refusal else self.encode + self.send + self.decode


def transfers(
    model: Mapping[str, Array | TensorLayout],
    texts: Iterable[str],
    bits_per_second: float,
    repeats: int = 3,
    seed: int = 0,
) -> list[Transfer]:
    """Time an update uncompressed and with each compressor, fastest first.

    Parameters
    ----------
    model : Mapping
        Arrays or layouts, as for `model_report`. Arrays that must be lossless count
        with their uncompressed size in every row.
    texts : iterable of str
        Compressors or rules, as for the ``uplink`` of a strategy.
    bits_per_second : float
        Bandwidth of the link.
    repeats : int
        Report the fastest of this many runs. No run starts after the first second.
    seed : int
        Random seed.
    """
    update, exact, dense = split_update(model, (), seed)
    layout, rng = layout_of(update), stream(seed, "report")
    beside = sum(x.nbytes for x in exact.values())

    def sent(text: str) -> Transfer:
        try:
            codec = ModelCodec(text)
            encode, (data, _) = best_of(lambda: codec.encode(update, {}, rng), repeats)
            decode, found = best_of(lambda: codec.decode(data, layout), repeats)
        except CompressionError as error:
            return Transfer(text, refusal=str(error))
        size = len(data) + beside
        times = encode / 1e3, 8 * size / bits_per_second, decode / 1e3
        return Transfer(text, size, _total_nmse(update, found), *times)

    plain = Transfer(UNCOMPRESSED, dense, 0.0, 0.0, 8 * dense / bits_per_second, 0.0)
    return sorted([plain, *map(sent, texts)], key=lambda row: row.total)


def _total_nmse(update: Mapping[str, Tensor], found: Mapping[str, Tensor]) -> float:
    """Return the normalized squared error of all tensors together."""
    peaks = [float(largest_magnitude(x)) for x in update.values()]
    unit = max(peaks, default=0.0) or 1.0  # rescale, or squares could overflow
    energies = {
        name: float((x.double() / unit).square().sum()) for name, x in update.items()
    }
    errors = (nmse(x, found[name]) * energies[name] for name, x in update.items())
    return math.fsum(errors) / (math.fsum(energies.values()) or 1.0)


def transfer_table(rows: Sequence[Transfer]) -> str:
    """Format a table of times, sizes and errors, and name the fastest compressor."""
    head = ("compressor", "bytes", "NMSE", "encode s", "send s", "decode s", "total s")
    lines = [
        (row.text, f"rejected: {row.refusal}")
        if row.refusal
        else (
            *(row.text, f"{row.size_bytes:,}", f"{row.nmse:.3g}"),
            *(f"{t:.3g}" for t in (row.encode, row.send, row.decode, row.total)),
        )
        for row in rows
    ]
    best = rows[0]
    if all(row.refusal for row in rows if row.text != UNCOMPRESSED):
        verdict = "All compressors rejected this update; the table shows the reasons."
    elif best.text == UNCOMPRESSED:
        verdict = (
            "Compression does not pay off on this link: sending the update "
            "uncompressed is faster."
        )
    else:
        totals = {row.text: row.total for row in rows}
        ratio = totals[UNCOMPRESSED] / best.total
        verdict = (
            f"Fastest: {best.text}, {ratio:.3g} times as fast as uncompressed. This "
            "is the time of one message; with a larger NMSE, training may need more "
            "rounds."
        )
        if best.text != DEFAULT and math.isfinite(totals.get(DEFAULT, math.inf)):
            ratio = totals[UNCOMPRESSED] / totals[DEFAULT]
            verdict += f" The default, {DEFAULT}, is {ratio:.3g} times as fast."
    omission = "The times leave out what Flower spends on moving and storing messages."
    return f"{table(head, lines)}\n\n{paragraph(verdict)}\n\n{paragraph(omission)}"
