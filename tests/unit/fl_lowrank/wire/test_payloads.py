"""Tests for payload serialization: round trips, the pinned format and validation."""

import math
import zlib

import pytest
import torch
from torch import Tensor

import fl_lowrank as fll
from fl_lowrank.codecs.numbers import encode_raw, write_varint
from fl_lowrank.compressors import decoders
from fl_lowrank.compressors.dense import DENSE, HALF, dense_payload
from fl_lowrank.compressors.quantization.natural import POWERS
from fl_lowrank.compressors.sparse.topk import SPARSE
from fl_lowrank.errors import InputError, VersionError, WireError
from fl_lowrank.types import Coding, Field, Kind, Payload
from fl_lowrank.wire import framing, payloads
from fl_lowrank.wire.framing import DTYPES, Reader, open_sealed, seal
from fl_lowrank.wire.payloads import TensorLayout

#: A payload kind with one field per coding, to test the codings independently of
#: any compressor.
EVERY_CODING = Kind(
    77,
    "every-coding",
    ("raw", "bits", "indices", "symbols", "varints", "nested"),
    (
        Coding.RAW,
        Coding.BITS,
        Coding.INDICES,
        Coding.SYMBOLS,
        Coding.VARINTS,
        Coding.NESTED,
    ),
)
KINDS = {EVERY_CODING.code: EVERY_CODING, DENSE.code: DENSE}


def edge_values(dtype: torch.dtype, *shape: int) -> Tensor:
    """Return a tensor of any dtype that includes the dtype's extreme values."""
    count = math.prod(shape)
    if dtype == torch.bool:
        return (torch.arange(count) % 3 == 0).reshape(shape)
    if dtype.is_floating_point:
        info = torch.finfo(dtype)
        edge = [info.max, -info.max, info.tiny, 0.0, -0.0, 1.0 / 3.0]
    else:
        limits = torch.iinfo(dtype)
        edge = [limits.max, limits.min, 0, 1]
    repeated = (edge * count)[:count]
    return torch.tensor(repeated, dtype=dtype).reshape(shape)


def same_bits(a: Tensor, b: Tensor) -> bool:
    """Compare as bytes, so that -0.0 differs from 0.0."""
    return (a.shape, a.dtype) == (b.shape, b.dtype) and (encode_raw(a) == encode_raw(b))


@pytest.mark.parametrize("dtype", DTYPES.values(), ids=str)
def test_every_dtype_and_shape_round_trips_bit_for_bit(dtype: torch.dtype) -> None:
    for shape in ((), (0,), (1,), (7,), (3, 5), (2, 0, 4), (2, 3, 1, 2)):
        x = edge_values(dtype, *shape)
        data = fll.pack(dense_payload(x))
        y = fll.decode(fll.unpack(data, TensorLayout(shape, dtype)))
        assert same_bits(x, y)


def test_every_coding_round_trips() -> None:
    fields = {
        "raw": Field(Coding.RAW, torch.tensor([1.5, -2.0], dtype=torch.bfloat16)),
        "bits": Field(Coding.BITS, torch.tensor([True, False, True])),
        "indices": Field(Coding.INDICES, torch.tensor([0, 3, 29])),
        "symbols": Field(Coding.SYMBOLS, torch.tensor([-5, 0, 900, 1, 1])),
        "varints": Field(Coding.VARINTS, torch.tensor([0, -1, 2**63 - 1, -(2**63)])),
        "nested": Field(Coding.NESTED, dense_payload(torch.ones(2, 3))),
    }
    sent = Payload(EVERY_CODING, (5, 6), torch.float64, fields)
    read = payloads.unpack(payloads.pack(sent), KINDS)
    assert (read.kind, read.shape, read.dtype) == (EVERY_CODING, (5, 6), torch.float64)
    assert list(read.fields) == list(fields)
    for name in ("raw", "bits", "indices", "symbols", "varints"):
        assert read.fields[name].coding == fields[name].coding
        assert same_bits(read.tensor(name), sent.tensor(name)), name
    inner = read.fields["nested"].value
    assert isinstance(inner, Payload)
    assert same_bits(decoders.decode(inner), torch.ones(2, 3))


def test_strided_tensors_are_packed_in_row_major_order() -> None:
    x = torch.arange(12.0).reshape(3, 4).T
    assert torch.equal(fll.decode(fll.unpack(fll.pack(dense_payload(x)))), x)


def test_the_format_is_pinned() -> None:
    """These are the bytes of version 1. Any change needs a new version."""
    payload = dense_payload(torch.tensor([[1.0], [-2.0]]))
    body = bytes(
        [
            0,  # float32
            *(2, 2, 1),  # two dimensions: 2, 1
            0,  # kind: dense
            *(0, 9),  # raw, 9 bytes
            0,  # float32
            *(0, 0, 0x80, 0x3F),
            *(0, 0, 0, 0xC0),
        ]
    )
    header = b"FL\x01" + body
    crc = zlib.crc32(header).to_bytes(4, "little")
    assert fll.pack(payload) == header + crc


def test_dtype_codes_are_pinned() -> None:
    names = " ".join(str(d).removeprefix("torch.") for d in DTYPES.values())
    assert names == "float32 float16 bfloat16 float64 int64 int32 int16 int8 uint8 bool"
    assert list(DTYPES) == list(range(10))


def test_framing_overhead_is_small() -> None:
    x = torch.zeros(1000, 1000)
    assert len(fll.pack(dense_payload(x))) - 4 * x.numel() <= 20


VALUES = Field(Coding.RAW, torch.ones(2))
POSITIONS = Field(Coding.INDICES, torch.tensor([0, 1]))


@pytest.mark.parametrize(
    "fields",
    [
        {"values": VALUES},
        {"values": VALUES, "indices": POSITIONS},
        {"indices": Field(Coding.VARINTS, torch.tensor([0, 1])), "values": VALUES},
        {
            "indices": Field(Coding.NESTED, dense_payload(torch.ones(2))),
            "values": VALUES,
        },
    ],
    ids=["missing", "another order", "another coding", "nested positions"],
)
def test_pack_rejects_fields_that_do_not_match_the_kind(
    fields: dict[str, Field],
) -> None:
    with pytest.raises(ValueError, match=r"expected fields .* in a sparse payload"):
        fll.pack(Payload(SPARSE, (2,), torch.float32, fields))
    good = {"indices": POSITIONS, "values": VALUES}
    assert fll.pack(Payload(SPARSE, (2,), torch.float32, good))


def test_pack_rejects_unsupported_dtypes() -> None:
    with pytest.raises(InputError, match=r"float32.*complex64"):
        fll.pack(dense_payload(torch.zeros(2, dtype=torch.complex64)))


def test_unpack_rejects_an_unexpected_shape_or_dtype() -> None:
    data = fll.pack(dense_payload(torch.zeros(2, 3)))
    for expect in [
        TensorLayout((3, 2), torch.float32),
        TensorLayout((6,), torch.float32),
        TensorLayout((2, 3), torch.float64),
    ]:
        with pytest.raises(WireError, match="same model"):
            fll.unpack(data, expect)


def test_unknown_versions_are_reported() -> None:
    data = bytearray(fll.pack(dense_payload(torch.zeros(2))))
    for version in {*range(256)} - {framing.VERSION}:
        data[2] = version
        expected = f"version {framing.VERSION}.* {version};"
        with pytest.raises(VersionError, match=expected):
            fll.unpack(bytes(data))


@pytest.mark.parametrize(
    "data", [b"", b"F", b"FL", b"FL\x01", b"FL\x01\0\0\0", b"PK\x03\x04" + bytes(99)]
)
def test_foreign_bytes_are_rejected(data: bytes) -> None:
    with pytest.raises(WireError):
        fll.unpack(data)


def test_any_flipped_bit_is_detected() -> None:
    data = fll.pack(dense_payload(torch.arange(5.0)))
    for bit in range(8 * len(data)):
        corrupted = bytearray(data)
        corrupted[bit // 8] ^= 1 << bit % 8
        with pytest.raises(WireError):
            fll.unpack(bytes(corrupted))


def test_trailing_bytes_in_a_body_or_field_are_rejected() -> None:
    body = open_sealed(fll.pack(dense_payload(torch.arange(5.0)))).take()
    with pytest.raises(WireError, match="left over"):
        fll.unpack(seal(body + b"\0"))
    inner = payloads.pack_body(dense_payload(torch.ones(3)))
    for tail in (b"", b"\0"):
        part = bytes([Coding.NESTED, len(inner + tail)]) + inner + tail
        message = seal(bytes([0, 1, 3, DENSE.code]) + part)
        if tail:
            with pytest.raises(WireError, match="left over"):
                fll.unpack(message)
        else:
            assert torch.equal(fll.decode(fll.unpack(message)), torch.ones(3))


def test_unknown_dtype_kind_and_coding_codes_are_reported() -> None:
    body = open_sealed(fll.pack(dense_payload(torch.arange(5.0)))).take()
    for position, value, reason in [
        (0, 10, "dtype"),
        (3, 99, "kind 99"),
        (4, 6, "coding 6"),
        (6, 10, "dtype"),
    ]:
        corrupted = bytearray(body)
        corrupted[position] = value
        with pytest.raises(WireError, match=reason):
            fll.unpack(seal(bytes(corrupted)))


def test_field_with_the_wrong_coding_is_rejected() -> None:
    """For example, decoders index with positions, so raw values are unsafe there."""
    for kind in (SPARSE, POWERS, HALF):
        for i in range(len(kind.fields)):
            if kind.codings[i] == Coding.RAW:
                continue
            x = torch.tensor([1.0, 0.0, 4.0])
            spec = {SPARSE: "topk(k=2)", POWERS: "natural()", HALF: "f16()"}[kind]
            payload, _ = fll.parse(spec).encode(x, {}, fll.rng.stream(0))
            other = Kind(
                kind.code,
                kind.name,
                kind.fields,
                (*kind.codings[:i], Coding.RAW, *kind.codings[i + 1 :]),
            )
            name = kind.fields[i]
            raw = Field(Coding.RAW, payload.tensor(name))
            forged = Payload(other, (3,), x.dtype, {**payload.fields, name: raw})
            with pytest.raises(WireError, match=f"{kind.codings[i].name}.*{name!r}"):
                fll.unpack(fll.pack(forged))


def test_reader_is_bounded() -> None:
    reader = Reader(b"\x05abc\xac\x02")
    assert reader.varint(5, "x") == 5
    assert reader.take(3) == b"abc"
    with pytest.raises(WireError, match="the count to be at most 299, found 300"):
        reader.varint(299, "the count")
    assert reader.take() == b""
    with pytest.raises(WireError, match="expected 1 more bytes, found 0"):
        reader.take(1)
    reader.finish()
    with pytest.raises(WireError, match="2 bytes left over"):
        Reader(b"ab").finish()


def test_nesting_is_limited_to_max_depth() -> None:
    def nested(levels: int) -> bytes:
        payload = dense_payload(torch.ones(2))
        for _ in range(levels):
            field = Field(Coding.NESTED, payload)
            payload = Payload(DENSE, (2,), torch.float32, {"values": field})
        return fll.pack(payload)

    deepest = fll.unpack(nested(payloads.MAX_DEPTH))
    assert torch.equal(fll.decode(deepest), torch.ones(2))
    with pytest.raises(WireError, match="deeper"):
        fll.unpack(nested(payloads.MAX_DEPTH + 1))


def test_deepest_valid_spec_yields_a_readable_payload() -> None:
    """The parser and the reader allow the same depth."""
    spec = "f16()"
    for _ in range(payloads.MAX_DEPTH):
        spec = f"identity() >> {spec}"
    x = torch.arange(4.0)
    payload, _ = fll.parse(spec).encode(x, {}, fll.rng.stream(0))
    assert torch.equal(fll.decode(fll.unpack(fll.pack(payload))), x)
    with pytest.raises(ValueError, match="deeper"):
        fll.parse(f"identity() >> {spec}")


def test_oversized_field_is_rejected_before_it_is_decoded() -> None:
    """A later check would also reject it, but only after allocating memory."""
    header = bytes([0, 1, 2])  # float32 of shape (2,)
    for kind, prefix, coding, data, reason in [
        (DENSE, b"", Coding.RAW, b"\0" + bytes(4 * 67), "at most 66 numbers"),
        (HALF, b"\0\1\1", Coding.VARINTS, bytes(73), "at most 72 integers"),
    ]:
        field = bytes([coding]) + write_varint(len(data)) + data
        with pytest.raises(WireError, match=reason):
            fll.unpack(seal(header + bytes([kind.code]) + prefix + field))
