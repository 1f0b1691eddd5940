"""The manifest, which describes how a reply's arrays differ from the request's.

A client adds a manifest if its reply has other records or arrays than the request, or
if arrays are unchanged; those are listed by name instead of being sent. A reply with
the complete model, in which all arrays changed, needs no manifest.

Arrays of several records are distinguished by *flat names*: the plain name for arrays
of the request's first record, and ``record/array`` for all others.

On the wire a manifest is JSON of at most `MAX_BYTES`, compressed by zlib.
"""

from __future__ import annotations

import json
import math
import zlib
from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from functools import lru_cache
from operator import itemgetter
from typing import Any

from ..errors import InputError, WireError
from .array_encoding import CODED, ArrayEncoding, EncodingMode
from .framing import CHECKSUM_SIZE, DTYPES, Buffer, checksum, verify_checksum
from .payloads import MAX_DIMENSIONS, MAX_ENTRIES, TensorLayout

#: Maximum size of the uncompressed JSON; a layer name takes about 40 bytes.
MAX_BYTES = 1 << 22
_MAX_NAMES = 1 << 16

#: Encoding mode implied by a reason; all other reasons imply lossless encoding.
_MODE_BY_REASON: dict[str, EncodingMode] = {
    "": "coded",
    "ruled": "coded",
    "uneven": "relative",
}
_DTYPES = {str(dtype).removeprefix("torch."): dtype for dtype in DTYPES.values()}


@dataclass(frozen=True)
class Record:
    """One ArrayRecord of a reply.

    Attributes
    ----------
    key : str
        Key of the record in the reply.
    names : tuple of str
        Names of its arrays, in order.
    prefix : str
        Prefix that turns an array name into a flat name.
    """

    key: str
    names: tuple[str, ...]
    prefix: str = ""


@dataclass(frozen=True)
class Manifest:
    """Description of a reply; empty for the complete model with all arrays changed.

    Attributes
    ----------
    records : tuple of Record
        Records of the reply; empty if it has one record, with the arrays of the
        request.
    new : Mapping
        Layouts of arrays that were not in the request, by flat name.
    unchanged : frozenset of str
        Flat names of arrays that the client did not change; these are not sent.
    ways : Mapping
        Encoding of each array, by flat name, where it does not follow from the request.
    bits : frozenset of str
        Flat names of arrays whose bit patterns are sent as integers, because they
        contain infinities or have a dtype that the wire format lacks.
    zero_step : bool
        The update was sent without error feedback, and was not divided by
        `Request.scale`.
    step : float
        Quantization step that the client's `Waterfill` found by search, because the
        request specified none; otherwise 0.
    overall : float
        That step divided by the root mean square of the compressor's input.
    nmse : float
        Normalized squared error of the client's `Waterfill` compression; 0 if unknown.
    ranges : Mapping
        Lower and upper limits of arrays that the client clamped, by flat name; a limit
        is infinite if that side was not clamped.
    complex : frozenset of str
        Flat names of new complex arrays, which are sent as pairs of real values.
    """

    records: tuple[Record, ...] = ()
    new: Mapping[str, TensorLayout] = field(default_factory=dict)
    unchanged: frozenset[str] = frozenset()
    ways: Mapping[str, ArrayEncoding] = field(default_factory=dict)
    bits: frozenset[str] = frozenset()
    zero_step: bool = False
    complex: frozenset[str] = frozenset()
    step: float = 0.0
    overall: float = 0.0
    nmse: float = 0.0
    ranges: Mapping[str, tuple[float, float]] = field(default_factory=dict)

    def __bool__(self) -> bool:
        return self != Manifest()

    def pack(self) -> bytes:
        """Serialize the manifest; an empty manifest takes no bytes.

        Raises
        ------
        InputError
            If the names exceed the size that a reader accepts.
        """
        if not self:
            return b""
        lists, lossless = defaultdict[str, list[str]](list), dict[str, list[str]]()
        for name, encoding in sorted(self.ways.items(), key=itemgetter(0)):
            lists[encoding.mode].append(name)
            if encoding.is_delta:
                lists["changes"].append(name)
            if encoding.why:
                lossless.setdefault(encoding.why, []).append(name)
        fields: dict[str, Any] = {
            "records": [[r.key, r.prefix, r.names] for r in self.records],
            "new": {
                name: [str(t.dtype).removeprefix("torch."), t.shape]
                for name, t in self.new.items()
            },
            "unchanged": sorted(self.unchanged),
            "lossless": lossless,
            "bits": sorted(self.bits),
            "exact": lists["exact"],
            "changes": lists["changes"],
            "alone": self.zero_step,
            "complex": sorted(self.complex),
            "step": self.step,
            "overall": self.overall,
            "nmse": float(f"{self.nmse:.3g}"),
            "ruled": lists["ruled"],
            "ranges": {
                name: [end if math.isfinite(end) else None for end in ends]
                for name, ends in self.ranges.items()
            },
        }
        text = json.dumps({k: v for k, v in fields.items() if v}, separators=(",", ":"))
        if len(text) > MAX_BYTES:
            msg = (
                f"reply: expected array names of at most {MAX_BYTES} bytes in total, "
                f"found {len(text)}; send fewer arrays, or use shorter names"
            )
            raise InputError(msg)
        return zlib.compress(text.encode(), 9)

    def encoding_of(self, name: str) -> ArrayEncoding:
        """Return the encoding of an array that the request does not list as exact."""
        return self.ways.get(name, CODED)

    def pack_framed(self) -> bytes:
        """Return the manifest with its length and checksum, to precede a payload."""
        packed = self.pack()
        body = len(packed).to_bytes(4, "little") + packed
        return body + checksum(body)

    @staticmethod
    def unpack_framed(data: Buffer) -> tuple[Manifest, Buffer]:
        """Invert `pack_framed`; return the manifest and the remaining bytes.

        Raises
        ------
        WireError
            If the bytes do not start with a valid manifest.
        """
        end = 4 + int.from_bytes(data[:4], "little")
        after = end + CHECKSUM_SIZE
        body = verify_checksum(data[:after], "manifest")
        return Manifest.unpack(bytes(body[4:])), data[after:]

    @staticmethod
    @lru_cache(maxsize=8)  # most replies of a run have the same manifest
    def unpack(data: bytes) -> Manifest:
        """Parse the output of `pack`; raise `WireError` if it is malformed."""
        if not data:
            return Manifest()
        reader = zlib.decompressobj()
        try:
            text = reader.decompress(data, MAX_BYTES + 1)
            if len(text) > MAX_BYTES or not reader.eof or reader.unused_data:
                raise ValueError(f"truncated, or more than {MAX_BYTES} bytes")
            return _parse(json.loads(text))
        except (
            AttributeError,
            KeyError,
            RecursionError,
            TypeError,
            ValueError,
            zlib.error,
        ) as error:
            msg = f"reply: its manifest is malformed: {error!r}"
            raise WireError(msg) from error

    def layout(self, sent: Mapping[str, TensorLayout]) -> dict[str, TensorLayout]:
        """Return the layouts of all arrays of the reply, in order.

        Raises
        ------
        WireError
            If the manifest names arrays that neither side has described.
        """
        if not self.records:
            return dict(sent)
        known = {**sent, **self.new}
        names = [record.prefix + n for record in self.records for n in record.names]
        missing = [name for name in names if name not in known]
        if missing or len(set(names)) < len(names):
            msg = (
                f"reply: expected {len(names)} arrays with distinct names and known "
                f"shapes, found duplicate names or unknown arrays {missing[:3]}"
            )
            raise WireError(msg)
        return {name: known[name] for name in names}


def _parse(plain: Mapping[str, Any]) -> Manifest:
    """Parse a manifest's JSON; raise `ValueError` or similar if it is malformed."""
    records = []
    for key, prefix, names in plain.get("records", ()):
        _validate_names((key, prefix))
        records.append(Record(key, _validate_names(names), prefix))
    new = dict[str, TensorLayout]()
    for name, (dtype, shape) in plain.get("new", {}).items():
        if (
            len(shape) > MAX_DIMENSIONS
            or any(type(size) is not int or size < 0 for size in shape)
            or math.prod(max(size, 1) for size in shape) >= MAX_ENTRIES
        ):
            raise ValueError(f"invalid shape {shape!r:.80}")
        new[name] = TensorLayout(tuple(shape), _DTYPES[dtype])
    reasons = {
        name: why
        for why, names in plain.get("lossless", {}).items()
        for name in _validate_names(names)
    }
    if len({record.key for record in records}) < len(records):
        raise ValueError("two records have the same name")
    keys = ("unchanged", "bits", "exact", "changes", "complex", "ruled")
    unchanged, bits, exact, changes, complex_, ruled = (
        frozenset(_validate_names(plain.get(key, ()))) for key in keys
    )
    ways = dict[str, ArrayEncoding]()
    for name in (*reasons, *sorted(exact | changes | ruled)):
        why, is_change = reasons.get(name, ""), name in changes
        usual = _MODE_BY_REASON.get(why, "coded" if is_change else "lossless")
        mode = "exact" if name in exact else "ruled" if name in ruled else usual
        ways[name] = ArrayEncoding(mode, why, is_change)
    zero_step = plain.get("alone", False) is True
    numbers = [plain.get(key, 0.0) for key in ("step", "overall", "nmse")]
    if not all(type(n) is float and 0.0 <= n < math.inf for n in numbers):
        raise ValueError(f"expected finite positive numbers, found {numbers!r:.80}")
    step, overall, nmse = numbers
    ranges = dict[str, tuple[float, float]]()
    for name, (least, most) in plain.get("ranges", {}).items():
        low = -math.inf if least is None else least
        high = math.inf if most is None else most
        if not (type(low) is type(high) is float and low <= high):
            raise ValueError(f"invalid range from {low!r:.80} to {high!r:.80}")
        ranges[name] = low, high
    return Manifest(
        tuple(records),
        new,
        unchanged,
        ways,
        bits,
        zero_step,
        complex_,
        step,
        overall,
        nmse,
        ranges,
    )


def _validate_names(values: Iterable[Any]) -> tuple[str, ...]:
    """Validate a list of names; the keys of a JSON object need no validation."""
    texts = tuple(values)
    if len(texts) > _MAX_NAMES or not all(isinstance(text, str) for text in texts):
        raise ValueError(f"expected at most {_MAX_NAMES} names, found {texts!r:.80}")
    return texts
