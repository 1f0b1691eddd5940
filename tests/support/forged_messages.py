"""Helpers for tests of untrusted input: valid, corrupted and forged messages."""

import math
import random
from collections.abc import Iterator
from contextlib import contextmanager
from unittest import mock

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

import fl_lowrank as fll
from fl_lowrank.codecs import classed_symbols, packed_symbols
from fl_lowrank.codecs.numbers import encode_raw, write_varint, zigzag
from fl_lowrank.compressors import decoders
from fl_lowrank.errors import WireError
from fl_lowrank.model.palette import Palette
from fl_lowrank.types import Coding
from fl_lowrank.wire import payloads
from fl_lowrank.wire.framing import Reader
from fl_lowrank.wire.payloads import TensorLayout
from tests.support.instances import EXAMPLE_SHAPE, list_examples_beyond

#: Spec strings, shapes and dtypes that reach every form of every codec. The example
#: specs of all other compressors are appended below.
SENDERS = [
    ("identity()", (5, 3), torch.float32),
    ("identity()", (9,), torch.int64),
    ("identity()", (11,), torch.bool),
    ("identity()", (), torch.bfloat16),
    ("f16()", (4, 6), torch.float64),
    ("topk(k=1)", (31,), torch.float16),
    ("topk(fraction=0.3)", (6, 7), torch.float32),
    ("topk(fraction=0.02)", (1500,), torch.float32),
    ("topk(fraction=0.8)", (9, 9), torch.bfloat16),
    ("topk(fraction=0.05) >> natural()", (40, 23), torch.float32),
    ("topk(fraction=0.2) >> topk(fraction=0.5) >> f16()", (211,), torch.float64),
    ("randk(fraction=0.2)", (12, 5), torch.float32),
    ("randk(k=7) >> natural_stochastic()", (61,), torch.float16),
    ("natural()", (3, 2, 2, 2), torch.float32),
    ("natural_stochastic()", (700,), torch.float64),
    ("svd(rank=1)", (6, 8), torch.float32),
    ("rsvd(rank=2) >> natural()", (3, 2, 5, 4), torch.float32),
    ("powersgd(rank=1) >> topk(fraction=0.5)", (9, 7), torch.bfloat16),
    ("sparse_dithering(nu=0.1)", (15, 16), torch.float32),
    ("sparse_dithering_unbiased(omega=0.25)", (400,), torch.float64),
    ("sketch(k=9, capacity=0.1)", (20, 21), torch.float32),
    ("sketch(fraction=0.2, bits=12)", (60,), torch.float16),
    ("uniform(bits=4, block=50)", (12, 14), torch.float32),
    ("uniform(bits=12, block=900)", (70,), torch.float64),
    ("uniform(bits=1, block=20)", (90,), torch.float16),
    ("uniform_stochastic(bits=2, block=16)", (7, 9), torch.bfloat16),
    ("qsgd(levels=9)", (250,), torch.float32),
    ("terngrad(block=30)", (100,), torch.float64),
    ("natural_dithering(levels=6)", (300,), torch.float32),
    ("sign()", (11, 13), torch.float32),
    ("topk(fraction=0.3) >> uniform(bits=3, block=8)", (77,), torch.float32),
    ("md_stochastic(fraction=0.2)", (12, 9), torch.float32),
    ("md_greedy(k=5)", (31,), torch.float16),
    ("md_greedy_weighted(fraction=0.1)", (9, 8), torch.float64),
    ("md_weighted_greedy(k=20) >> natural()", (130,), torch.float32),
    ("spherical()", (9, 11), torch.float32),
    ("spherical_unbiased(alpha=0.2, block=3)", (70,), torch.float64),
    ("eden(bits=0.5)", (50,), torch.float16),
    ("eden(bits=1)", (130,), torch.float32),
    ("eden(bits=1.5)", (60,), torch.float32),
    ("eden_contractive(bits=2)", (9, 23), torch.float32),
    ("eden_contractive(bits=3.3)", (90,), torch.float64),
    ("rotated(inner=topk(k=4))", (5, 7), torch.bfloat16),
    ("ecsq(nmse=0.05)", (20, 9), torch.float16),
    ("ecsq(step=2.0)", (333,), torch.float64),
    ("dither(nmse=0.1)", (300,), torch.float32),
    ("dither(step=2.0)", (30, 30), torch.float32),
    ("dither(step=100.0)", (4099,), torch.float32),
    ("dither_unbiased(step=0.5)", (50,), torch.bfloat16),
    ("shrunk(inner=randk(k=5))", (40,), torch.float32),
    ("lowrank_unbiased(rank=2)", (7, 9), torch.float32),
    ("lowrank_unbiased(ratio=0.3) >> natural_stochastic()", (61,), torch.float16),
    ("atomo(rank=2)", (8, 6), torch.float64),
    ("tucker(rank=2)", (6, 3, 2, 2), torch.float32),
    ("tucker(accuracy=0.9) >> natural()", (12, 10), torch.bfloat16),
    ("tensor_train(rank=2)", (5, 3, 4), torch.float64),
    (
        "tensor_train(accuracy=0.9, order=4) >> topk(fraction=0.5)",
        (144,),
        torch.float32,
    ),
    ("shrunk(inner=natural_stochastic())", (33,), torch.float16),
    ("by_size(threshold=10, small=f16(), large=topk(k=3))", (7, 7), torch.float32),
    ("threshold(relative=1.5)", (12, 9), torch.float32),
    ("budget(bytes=90)", (300,), torch.float32),
    ("induced(biased=topk(k=2), unbiased=randk(k=5))", (8, 5), torch.float32),
    (
        "induced(biased=svd(rank=1), unbiased=sparse_dithering_unbiased())",
        (6, 7),
        torch.float64,
    ),
    ("flat(inner=powersgd(rank=1) >> natural())", (6, 6), torch.float32),
    ("root(inner=uniform(bits=8))", (7, 9), torch.float32),
    ("waterfill(step=9.0)", (15, 16), torch.float32),
    ("waterfill(ratio=0.3)", (16, 3, 2, 2), torch.bfloat16),
    ("waterfill(bytes=50)", (90,), torch.float64),
    ("waterfill(relative=1.0)", (16, 15), torch.float32),
    ("marginals()", (16, 15), torch.float32),
]
#: Messages that are packed or coded by class, which normally needs long streams.
PACKED = [
    ("ecsq(nmse=0.1)", (300,), torch.float32),
    ("natural()", (9, 23), torch.float32),
    ("uniform(bits=8, block=50)", (170,), torch.float64),
    ("eden(bits=2)", (90,), torch.float32),
    ("waterfill(step=1.0)", (24, 30), torch.float32),
]
SENDERS += PACKED
SENDERS += [
    (text, EXAMPLE_SHAPE, torch.float32)
    for text in list_examples_beyond(text for text, _, _ in SENDERS)
]


def gaussian(shape: tuple[int, ...], dtype: torch.dtype, seed: int) -> Tensor:
    """Return Gaussian values of any dtype."""
    x = 10.0 * fll.rng.stream(seed, "hostile").normal(*shape)
    return x.to(dtype)


def valid_messages() -> list[tuple[bytes, TensorLayout]]:
    """Return a valid message of every sender, with the layout that it must have."""
    messages = []
    for seed, (text, shape, dtype) in enumerate(SENDERS):
        compressor = fll.parse(text)
        x = gaussian(shape, dtype, seed)
        payload, _ = compressor.encode(x, compressor.init(shape), fll.rng.stream(seed))
        if (text, shape, dtype) in PACKED:
            with packing_all():
                data = fll.pack(payload)
        else:
            data = fll.pack(payload)
        messages.append((data, TensorLayout(shape, dtype)))
    signs = gaussian((8, 9), torch.float32, 0).sign()
    payload, _ = Palette().encode(signs, {}, fll.rng.stream(0))
    return [*messages, (fll.pack(payload), TensorLayout((8, 9), torch.float32))]


@contextmanager
def packing_all() -> Iterator[None]:
    """Make short symbol streams use the packed and the classed formats.

    Packing uses a core of three symbols and both coders; classes use blocks of three.
    """

    def choose(values: NDArray[np.integer]) -> tuple[packed_symbols._Core, int]:
        low = max(int(values.min()), -1)
        return packed_symbols._Core(low, 3, 1), len(values) % 2

    classes = {"_BLOCK": 3, "_LEAST": 1, "_MIN_SAVING": -math.inf}
    with (
        mock.patch.multiple(packed_symbols, _LEAST=1, _choose=choose),
        mock.patch.multiple(classed_symbols, **classes),
    ):
        yield


def mutated(data: bytes, others: list[bytes], draw: random.Random) -> bytes:
    """Return a copy with bytes truncated, flipped, inserted, deleted or replaced."""
    out = bytearray(data)
    place = draw.randrange(len(out))
    match draw.randrange(8):
        case 0:
            del out[place:]
        case 1:
            for _ in range(draw.choice([1, 1, 2, 8])):
                out[draw.randrange(len(out))] ^= 1 << draw.randrange(8)
        case 2:
            out[place:place] = draw.randbytes(draw.choice([1, 2, 5, 64]))
        case 3:
            del out[place : place + draw.choice([1, 2, 5])]
        case 4:
            out[place] = draw.randrange(256)
        case 5:  # overwrite a number with a huge one
            out[place : place + 1] = draw.choice(
                [b"\xff" * 8 + b"\x7f", b"\xff\xff\xff\xff\x0f", b"\xff\x7f", b"\0"]
            )
        case 6:
            out[place:place] = out[draw.randrange(len(out)) :]
        case _:
            other = draw.choice(others)
            out[place:] = other[draw.randrange(len(other) + 1) :]
    return bytes(out)


def read(data: bytes, expect: TensorLayout) -> Tensor | None:
    """Decode like a server; return None on `WireError`, and let other errors pass."""
    try:
        payload = fll.unpack(data, expect)
    except WireError:
        return None
    total = torch.zeros(expect.shape, dtype=torch.float64)
    try:
        decoders.accumulate([payload], [0.5], total)
    except WireError:
        total.zero_()
    assert bool(torch.isfinite(total).all()), "a sum was poisoned"
    try:
        y = fll.decode(payload)
    except WireError:
        return None
    assert (tuple(y.shape), y.dtype) == (expect.shape, expect.dtype)
    assert bool(torch.isfinite(y).all())
    return y


def body_of(shape: tuple[int, ...], kind: int, *fields: bytes) -> bytes:
    """Build the body of a float32 message."""
    dims = b"".join(map(write_varint, shape))
    head = b"\0" + write_varint(len(shape)) + dims + write_varint(kind)
    return head + b"".join(fields)


def read_shape(body: bytes) -> tuple[int, ...]:
    """Return the shape that a body declares."""
    reader = Reader(body, 2)
    return tuple(reader.varint(payloads.MAX_ENTRIES, "a side") for _ in range(body[1]))


def field(coding: Coding, data: bytes) -> bytes:
    """Build one field."""
    return bytes([coding]) + write_varint(len(data)) + data


def nested(shape: tuple[int, ...], kind: int, *fields: bytes) -> bytes:
    """Build a field that holds another body."""
    return field(Coding.NESTED, body_of(shape, kind, *fields))


def raw(*values: float, dtype: torch.dtype = torch.float32) -> bytes:
    """Build a field of raw values."""
    x = torch.tensor(values, dtype=dtype)
    code = next(code for code, known in payloads.DTYPES.items() if known == dtype)
    return field(Coding.RAW, bytes([code]) + encode_raw(x))


def integers(*values: int) -> bytes:
    """Build a field of integers."""
    return field(Coding.VARINTS, b"".join(write_varint(zigzag(v)) for v in values))


def equal_symbols(count: int, value: int) -> bytes:
    """Build a field of ``count`` equal symbols, which takes few bytes for any count."""
    stream = bytes([0]) + write_varint(zigzag(value))
    return field(Coding.SYMBOLS, write_varint(count) + stream)


def no_bits() -> bytes:
    return field(Coding.BITS, write_varint(0))


def sketched(
    shape: tuple[int, ...],
    head: tuple[int, ...],
    support: bytes,
    count: int,
    cell: int = 0,
    stash: bytes | None = None,
) -> bytes:
    """Build a sketch with equal cells and an empty stash."""
    cells = equal_symbols(count, cell) if count else field(Coding.SYMBOLS, b"\0")
    parts = support, cells, stash or NONE, field(Coding.SYMBOLS, b"\0")
    return body_of(shape, SKETCH, integers(*head), *parts)


def packed(count: int, data: bytes) -> bytes:
    """Build a field of ``count`` bits."""
    return field(Coding.BITS, write_varint(count) + data)


def spherical(
    settings: tuple[int, ...] = (1, 2, 1, 0),
    scales: bytes | None = None,
    numbers: tuple[int, ...] = (0, 3),
    plain: bytes = b"\0",
    rest: bytes | None = None,
) -> bytes:
    """Build two blocks of two entries; the default arguments give a valid message."""
    fields = (
        integers(*settings),
        equal_symbols(2, 1) if scales is None else scales,
        raw(*numbers, dtype=torch.uint8),
        field(Coding.INDICES, plain),
        raw() if rest is None else rest,
    )
    return body_of((4,), SPHERICAL, *fields)


EDEN, ROTATED = 12, 13


def eden(
    shape: tuple[int, ...],
    setup: bytes,
    scales: bytes | None = None,
    *,
    signs: int = 0,
    coarse: int = 0,
    value: int = 1,
) -> bytes:
    """Build an EDEN body with one scale and one stream of equal symbols."""
    symbols = equal_symbols(coarse, value) if coarse else field(Coding.SYMBOLS, b"\0")
    bits = field(Coding.BITS, write_varint(signs) + bytes(-(-signs // 8)))
    none = field(Coding.SYMBOLS, b"\0")
    return body_of(shape, EDEN, setup, scales or raw(1.0), bits, symbols, none)


DITHERED = 14
NONE, ALL = field(Coding.INDICES, b"\0"), field(Coding.INDICES, b"\1")
DENSE, HALF, SPARSE, SEEDED, POWERS, LEVELS, LOWRANK, SHRUNK = range(8)
SKETCH = 21
BLOCKS, SIGNS, BINADES = 8, 9, 10
SPHERICAL = 16
INDUCED = 22
_SUM_OF_TWO = body_of((1,), INDUCED, *[nested((1,), DENSE, raw(1.0))] * 2)
_INVALID = {
    "a nested zero hides 2^90": body_of(
        (8,), DENSE, nested((0,) + (64,) * 15, DENSE, raw())
    ),
    "17 dimensions": body_of((1,) * 17, DENSE, raw(1.0)),
    "10^9 symbols": body_of(
        (8,), POWERS, integers(0), equal_symbols(10**9, 0), no_bits()
    ),
    "2^63 bits": body_of(
        (1,),
        POWERS,
        integers(0),
        equal_symbols(1, 1),
        field(Coding.BITS, write_varint(2**63)),
    ),
    "a nested payload far larger": body_of(
        (8,), DENSE, nested((10**9,), SEEDED, integers(1), raw(1.0))
    ),
    "two nested payloads of which one fits": body_of(
        (20, 20),
        LOWRANK,
        nested((460,), SEEDED, integers(1), raw(1.0)),
        nested((20,), SEEDED, integers(1), raw(1.0)),
    ),
    "a length of 2^62": body_of((8,), DENSE, b"\0" + write_varint(2**62)),
    "a million integers": body_of(
        (8,), SEEDED, field(Coding.VARINTS, write_varint(2) * 10**6), raw(1.0)
    ),
    "numbers for a larger tensor": body_of((8,), DENSE, raw(*[1.0] * 200)),
    "too few numbers": body_of((8,), DENSE, raw(*[1.0] * 7)),
    "NaN": body_of((2,), DENSE, raw(1.0, float("nan"))),
    "infinity": body_of((2,), DENSE, raw(1.0, float("-inf"))),
    "half: exponent out of range": body_of(
        (1,), HALF, raw(1.0, dtype=torch.float16), integers(2**62)
    ),
    "half: no exponent": body_of((1,), HALF, raw(1.0, dtype=torch.float16), integers()),
    "half: float32 values": body_of((1,), HALF, raw(1.0), integers(0)),
    "powers: the top is out of range": body_of(
        (1,), POWERS, integers(10**6), equal_symbols(1, 0), no_bits()
    ),
    "powers: a negative exponent": body_of(
        (1,), POWERS, integers(0), equal_symbols(1, -1), no_bits()
    ),
    "powers: an exponent that would make a huge table": body_of(
        (1,), POWERS, integers(0), equal_symbols(1, 2**62), field(Coding.BITS, b"\1\0")
    ),
    "powers: a sign is missing": body_of(
        (2,), POWERS, integers(0), equal_symbols(2, 1), no_bits()
    ),
    "sparse: fewer values than positions": body_of((3,), SPARSE, ALL, raw(1.0, 2.0)),
    "sparse: a value without a position": body_of((3,), SPARSE, NONE, raw(1.0)),
    "sparse: raw positions out of range": body_of(
        (3,), SPARSE, raw(7, dtype=torch.int64), raw(1.0)
    ),
    "seeded: a negative seed": body_of((3,), SEEDED, integers(-1), raw(1.0)),
    "seeded: two seeds": body_of((3,), SEEDED, integers(1, 2), raw(1.0)),
    "seeded: a raw seed beyond 64 bits": body_of(
        (3,), SEEDED, raw(1e300, dtype=torch.float64), raw(1.0)
    ),
    "seeded: more values than entries": body_of(
        (3,), SEEDED, integers(1), raw(*[1.0] * 4)
    ),
    "seeded: no values": body_of((3,), SEEDED, integers(1), raw()),
    "seeded: d/k times a value overflows": body_of(
        (30,), SEEDED, integers(1), raw(3e38)
    ),
    "levels: two scales": body_of((1,), LEVELS, raw(1.0, 1.0), equal_symbols(1, 2)),
    "levels: an integer scale": body_of(
        (1,), LEVELS, raw(1, dtype=torch.int64), equal_symbols(1, 2)
    ),
    "levels: fewer levels than entries": body_of(
        (9,), LEVELS, raw(1.0), equal_symbols(8, 2)
    ),
    "blocks: of no entries": body_of(
        (2,), BLOCKS, integers(0, 0), raw(1.0), equal_symbols(2, 1)
    ),
    "blocks: of -3 entries": body_of(
        (2,), BLOCKS, integers(-3, 0), raw(1.0), equal_symbols(2, 1)
    ),
    "blocks: longer than the tensor": body_of(
        (2,), BLOCKS, integers(2**62, 0), raw(1.0), equal_symbols(2, 1)
    ),
    "blocks: no exponent": body_of(
        (2,), BLOCKS, integers(2), raw(1.0), equal_symbols(2, 1)
    ),
    "blocks: an exponent out of range": body_of(
        (2,), BLOCKS, integers(2, -(10**6)), raw(1.0), equal_symbols(2, 1)
    ),
    "blocks: a scale is missing": body_of(
        (5,), BLOCKS, integers(2, 0), raw(1.0, 1.0), equal_symbols(5, 1)
    ),
    "blocks: a scale too many": body_of(
        (4,), BLOCKS, integers(2, 0), raw(*[1.0] * 3), equal_symbols(4, 1)
    ),
    "blocks: integer scales": body_of(
        (2,), BLOCKS, integers(2, 0), raw(1, dtype=torch.int64), equal_symbols(2, 1)
    ),
    "blocks: a negative scale": body_of(
        (2,), BLOCKS, integers(2, 0), raw(-1.0), equal_symbols(2, 1)
    ),
    "blocks: fewer levels than entries": body_of(
        (3,), BLOCKS, integers(3, 0), raw(1.0), equal_symbols(2, 1)
    ),
    "blocks: zero times infinity": body_of(
        (2,),
        BLOCKS,
        integers(2, 0),
        raw(1e300, dtype=torch.float64),
        equal_symbols(2, 0),
    ),
    "signs: more than entries": body_of(
        (3,), SIGNS, integers(3, 0), raw(1.0), packed(4, b"\5")
    ),
    "signs: none": body_of((3,), SIGNS, integers(3, 0), raw(1.0), no_bits()),
    "signs: no scale": body_of((3,), SIGNS, integers(3, 0), raw(), packed(3, b"\5")),
    "binades: a level that would make a huge table": body_of(
        (2,), BINADES, integers(0), raw(1.0), equal_symbols(2, -(2**62))
    ),
    "binades: fewer levels than entries": body_of(
        (2,), BINADES, integers(0), raw(1.0), equal_symbols(1, 1)
    ),
    "binades: two scales": body_of(
        (2,), BINADES, integers(0), raw(1.0, 1.0), equal_symbols(2, 1)
    ),
    "binades: no exponent": body_of(
        (2,), BINADES, integers(), raw(1.0), equal_symbols(2, 1)
    ),
    "binades: an exponent out of range": body_of(
        (2,), BINADES, integers(2**40), raw(1.0), equal_symbols(2, 1)
    ),
    "dithered: a negative seed": body_of(
        (2,), DITHERED, integers(-1, 0, 0, 0), raw(1.0), equal_symbols(2, 2)
    ),
    "dithered: half a head": body_of(
        (2,), DITHERED, integers(1), raw(1.0), equal_symbols(2, 2)
    ),
    "dithered: another fold": body_of(
        (2,), DITHERED, integers(1, 2, 0, 0), raw(1.0), equal_symbols(2, 2)
    ),
    "dithered: no scale": body_of(
        (2,), DITHERED, integers(1, 0, 0, 0), raw(), equal_symbols(2, 2)
    ),
    "dithered: an integer scale": body_of(
        (2,),
        DITHERED,
        integers(1, 0, 0, 0),
        raw(1, dtype=torch.int64),
        equal_symbols(2, 2),
    ),
    "dithered: pairs of too few levels": body_of(
        (9,), DITHERED, integers(1, 0, 0, 2), raw(1.0), equal_symbols(5, 2)
    ),
    "dithered: pairs of 2^60 levels": body_of(
        (9,), DITHERED, integers(1, 0, 0, 2**60), raw(1.0), equal_symbols(5, 2)
    ),
    "dithered: pairs of -2 levels": body_of(
        (9,), DITHERED, integers(1, 0, 0, -2), raw(1.0), equal_symbols(5, 2)
    ),
    "dithered: pairs from 2^60": body_of(
        (4096,), DITHERED, integers(1, 0, 2**60, 2), raw(1.0), equal_symbols(2048, 2)
    ),
    "dithered: another pair": body_of(
        (4096,), DITHERED, integers(1, 0, 0, 2), raw(1.0), equal_symbols(2048, 4)
    ),
    "dithered: a negative pair": body_of(
        (4096,), DITHERED, integers(1, 0, 0, 2), raw(1.0), equal_symbols(2048, -1)
    ),
    "dithered: a pair is missing": body_of(
        (4097,), DITHERED, integers(1, 0, 0, 2), raw(1.0), equal_symbols(2048, 2)
    ),
    "dithered: fewer levels than entries": body_of(
        (9,), DITHERED, integers(1, 1, 0, 0), raw(1.0), equal_symbols(8, 2)
    ),
    "low rank: the factors differ in rank": body_of(
        (6, 6), LOWRANK, raw(*[1.0] * 12), raw(*[1.0] * 6)
    ),
    "low rank: no whole rank": body_of(
        (6, 6), LOWRANK, raw(*[1.0] * 7), raw(*[1.0] * 6)
    ),
    "low rank: a rank that no sender needs": body_of(
        (8, 8), LOWRANK, raw(*[1.0] * 64), raw(*[1.0] * 64)
    ),
    "low rank: an empty matrix": body_of((0, 4), LOWRANK, raw(), raw()),
    "sketch: a negative seed": sketched((9,), (-1, 0), NONE, 3),
    "sketch: no exponent": sketched((9,), (0,), NONE, 3),
    "sketch: exponent out of range": sketched((9,), (0, 1 << 40), NONE, 3),
    "sketch: four cells": sketched((9,), (0, 0), NONE, 4),
    "sketch: no cells": sketched((9,), (0, 0), NONE, 0),
    "sketch: more cells than entries": sketched((9,), (0, 0), NONE, 12),
    "sketch: positions beside one cell an entry": sketched((9,), (0, 0), ALL, 9),
    "sketch: a cell that no entry is in": sketched((9,), (0, 0), NONE, 3, cell=5),
    "sketch: more entries than cells": sketched((90,), (0, 0), ALL, 3, 1),
    "sketch: a stash without values": sketched((90,), (0, 0), NONE, 3, stash=ALL),
    "eden: no levels": eden((8,), integers(1, 0), signs=8),
    "eden: a huge table of levels": eden((8,), integers(1, 2**40), coarse=8, value=2),
    "eden: a negative seed": eden((8,), integers(-1, 2), signs=8),
    "eden: no seed": eden((8,), integers(2), signs=8),
    "eden: more signs than entries": eden((8,), integers(1, 1), signs=9),
    "eden: no signs at all": eden((8,), integers(1, 1)),
    "eden: fewer symbols than entries": eden((8,), integers(1, 4), coarse=7),
    "eden: signs besides": eden((8,), integers(1, 4), signs=8, coarse=8),
    "eden: a symbol beyond the levels": eden((8,), integers(1, 4), coarse=8, value=4),
    "eden: a negative symbol": eden((8,), integers(1, 4), coarse=8, value=-1),
    "eden: a negative scale": eden((8,), integers(1, 2), raw(-1.0), signs=8),
    "eden: two scales of one part": eden((8,), integers(1, 2), raw(1.0, 1.0), signs=8),
    "eden: an integer scale": eden(
        (8,), integers(1, 2), raw(1, dtype=torch.int64), signs=8
    ),
    "rotated: another size inside": body_of(
        (2,), ROTATED, integers(1), nested((1,), DENSE, raw(1.0))
    ),
    "rotated: a negative seed": body_of(
        (1,), ROTATED, integers(-1), nested((1,), DENSE, raw(1.0))
    ),
    "shrunk: a factor of two": body_of(
        (1,), SHRUNK, raw(2.0), nested((1,), DENSE, raw(1.0))
    ),
    "shrunk: no factor": body_of((1,), SHRUNK, raw(), nested((1,), DENSE, raw(1.0))),
    "shrunk: a nested factor": body_of(
        (1,), SHRUNK, nested((1,), DENSE, raw(1.0)), nested((1,), DENSE, raw(1.0))
    ),
    "spherical: three settings": spherical((1, 2, 1)),
    "spherical: a negative seed": spherical((-1, 2, 1, 0)),
    "spherical: blocks of one": spherical((1, 1, 1, 0)),
    "spherical: a huge block": spherical((1, 2**62, 1, 0)),
    "spherical: no block": spherical((1, 0, 1, 0)),
    "spherical: three steps an octave": spherical((1, 2, 3, 0)),
    "spherical: a huge scale": spherical((1, 2, 1, 1024)),
    "spherical: a scale of 2^-2^62": spherical((1, 2, 1, -(2**62))),
    "spherical: scales of other blocks": spherical(scales=equal_symbols(3, 1)),
    "spherical: a negative scale": spherical(scales=equal_symbols(2, -1)),
    "spherical: scales far below": spherical(scales=equal_symbols(2, 2**62)),
    "spherical: no numbers": spherical(numbers=()),
    "spherical: one number": spherical(numbers=(0, 1)),
    "spherical: numbers without blocks": spherical(scales=equal_symbols(2, 0)),
    "spherical: a direction beyond the counters": spherical(
        numbers=(39, *[255] * 8, 0, 0, 3)
    ),
    "spherical: all blocks plain and coded": spherical(plain=b"\1"),
    "spherical: plain blocks without entries": spherical(
        scales=equal_symbols(2, 0), numbers=(), plain=b"\2\1"
    ),
    "spherical: a plain block that is none": spherical(
        scales=equal_symbols(2, 0), numbers=(), plain=b"\2\x08", rest=raw(1.0, 2.0)
    ),
    "spherical: entries without plain blocks": spherical(rest=raw(1.0, 2.0)),
    "spherical: entries of another dtype": spherical(
        scales=equal_symbols(2, 0),
        numbers=(),
        plain=b"\2\1",
        rest=raw(1.0, 2.0, dtype=torch.float64),
    ),
    "shrunk: another size inside": body_of(
        (2,), SHRUNK, raw(0.5), nested((1,), DENSE, raw(1.0))
    ),
    "induced: a part is too long": body_of(
        (2,), INDUCED, *[nested((3,), DENSE, raw(1, 2, 3))] * 2
    ),
    "induced: a part is missing": body_of((1,), INDUCED, nested((1,), DENSE, raw(1.0))),
    "induced: three times its size": body_of(
        (90,),
        INDUCED,
        nested((200,), SEEDED, integers(1), raw(1.0)),
        nested((90,), SEEDED, integers(1), raw(1.0)),
    ),
    "induced: raw parts": body_of((1,), INDUCED, raw(1.0), raw(1.0)),
    "induced inside induced": body_of(
        (1,), INDUCED, *[field(Coding.NESTED, _SUM_OF_TWO)] * 2
    ),
    "induced inside shrunk inside induced": body_of(
        (1,),
        INDUCED,
        *[nested((1,), SHRUNK, raw(1.0), field(Coding.NESTED, _SUM_OF_TWO))] * 2,
    ),
}
#: Invalid bodies, each with the shape that its receiver expects.
FORGED = {
    "10^12 entries": (body_of((10**12,), SEEDED, integers(1), raw(1.0)), (8,)),
    "10^6 times 10^6": (body_of((10**6, 10**6), SEEDED, integers(1), raw(1.0)), (8,)),
    "a zero hides 2^90": (
        body_of((0,) + (64,) * 15, SHRUNK, raw(1.0), field(Coding.NESTED, b"")),
        (8,),
    ),
    **{what: (body, read_shape(body)) for what, body in _INVALID.items()},
}

#: Valid bodies that decode to values beyond the float32 maximum.
TOO_LARGE = {
    "float64 too large for float32": body_of(
        (1,), DENSE, raw(1e300, dtype=torch.float64)
    ),
    "half: exponent overflows": body_of(
        (1,), HALF, raw(1.0, dtype=torch.float16), integers(200)
    ),
    "powers: the top overflows": body_of(
        (1,), POWERS, integers(1000), equal_symbols(1, 1), field(Coding.BITS, b"\1\0")
    ),
    "levels: the scale overflows": body_of(
        (1,), LEVELS, raw(3e38), equal_symbols(1, 2)
    ),
    "sketch: the exponent overflows": sketched((2,), (0, 1000), NONE, 2, 1),
    "blocks: the scale overflows": body_of(
        (1,), BLOCKS, integers(1, 0), raw(3e38), equal_symbols(1, 2)
    ),
    "blocks: the exponent overflows": body_of(
        (1,), BLOCKS, integers(1, 1000), raw(1.0), equal_symbols(1, 2)
    ),
    "signs: the exponent overflows": body_of(
        (1,), SIGNS, integers(1, 128), raw(1.0), packed(1, b"\0")
    ),
    "binades: the exponent overflows": body_of(
        (1,), BINADES, integers(1000), raw(1.0), equal_symbols(1, 60)
    ),
    "induced: the sum overflows": body_of(
        (1,), INDUCED, *[nested((1,), DENSE, raw(3e38))] * 2
    ),
    "dithered: the scale overflows": body_of(
        (2,), DITHERED, integers(1, 0, 0, 0), raw(3e38), equal_symbols(2, 2)
    ),
    "low rank: the product overflows": body_of(
        (3, 3), LOWRANK, raw(*[1e30] * 3), raw(*[1e30] * 3)
    ),
}
