"""Tests that untrusted bytes give a `WireError` or a valid tensor, and nothing else.

The checksum detects only accidental corruption, because an attacker can recompute it.
Most mutations here therefore have a valid checksum. All seeds are fixed.
"""

import random

import pytest
import torch

import fl_lowrank as fll
from fl_lowrank.compressors import COMPRESSORS, decoders
from fl_lowrank.errors import WireError
from fl_lowrank.types import Coding
from fl_lowrank.wire.framing import open_sealed, seal
from fl_lowrank.wire.payloads import TensorLayout
from tests.support.forged_messages import (
    ALL,
    DENSE,
    EDEN,
    FORGED,
    HALF,
    INDUCED,
    LEVELS,
    LOWRANK,
    NONE,
    POWERS,
    SEEDED,
    SENDERS,
    SHRUNK,
    SKETCH,
    SPARSE,
    SPHERICAL,
    TOO_LARGE,
    body_of,
    eden,
    equal_symbols,
    field,
    integers,
    mutated,
    no_bits,
    raw,
    read,
    read_shape,
    sketched,
    spherical,
    valid_messages,
)
from tests.support.instances import EXAMPLE_SHAPE


def test_valid_messages_cover_every_kind_and_compressor() -> None:
    used: set[str] = set()

    def visit(payload: fll.Payload) -> None:
        used.add(payload.kind.name)
        for part in payload.fields.values():
            if isinstance(part.value, fll.Payload):
                visit(part.value)

    for data, expect in valid_messages():
        visit(fll.unpack(data, expect))
    unused = {kind.name for kind in decoders.DECODERS} - used
    assert not unused, (
        f"add an example spec that sends {unused} for shape {EXAMPLE_SHAPE}"
    )
    texts = " ".join(text for text, _, _ in SENDERS)
    assert [name for name in COMPRESSORS if f"{name}(" not in texts] == []


def test_valid_messages_are_decoded() -> None:
    for number, (data, expect) in enumerate(valid_messages()):
        assert read(data, expect) is not None, number


def test_mutated_messages_of_unknown_layout_are_decoded_or_rejected() -> None:
    """Tools read messages without knowing their shape."""
    draw = random.Random(2)
    messages = [data for data, expect in valid_messages() if expect.numel < 100]
    bodies = [open_sealed(data).take() for data in messages]
    for i in range(1_000):
        body = mutated(bodies[i % len(bodies)], bodies, draw)
        try:
            payload = fll.unpack(seal(body))
            if payload.numel < 1 << 16:
                y = fll.decode(payload)
                assert (tuple(y.shape), y.dtype) == (payload.shape, payload.dtype)
        except WireError:
            continue


def test_checksum_detects_every_mutation() -> None:
    """CRC-32 misses only one in 4e9 corruptions."""
    draw = random.Random(3)
    messages = valid_messages()
    for i in range(2_000):
        data, expect = messages[i % len(messages)]
        corrupted = mutated(data, [other for other, _ in messages], draw)
        if corrupted != data and corrupted not in {other for other, _ in messages}:
            with pytest.raises(WireError):
                fll.unpack(corrupted, expect)


def test_every_truncated_message_is_rejected() -> None:
    for data, expect in valid_messages():
        body = open_sealed(data).take()
        for size in range(len(body)):
            with pytest.raises(WireError):
                fll.decode(fll.unpack(seal(body[:size]), expect))


def test_forged_messages_are_rejected() -> None:
    """Each message is also tested nested in another one."""
    for what, (body, shape) in FORGED.items():
        outer = body_of(shape, SHRUNK, raw(1.0), field(Coding.NESTED, body))
        for message in (body, outer):
            assert read(seal(message), TensorLayout(shape, torch.float32)) is None, what


@pytest.mark.parametrize("what", TOO_LARGE)
def test_decoded_values_saturate_at_the_dtype_maximum(what: str) -> None:
    """A valid sender may round up beyond the maximum, so the result is clipped."""
    body = TOO_LARGE[what]
    shape = read_shape(body)
    y = read(seal(body), TensorLayout(shape, torch.float32))
    assert y is not None
    assert torch.equal(y, torch.full(shape, torch.finfo(torch.float32).max))


def test_unforged_variants_are_accepted() -> None:
    """Without their forged part, the hand-built messages are valid."""
    good = {
        SEEDED: body_of((3,), SEEDED, integers(1), raw(1.0)),
        SPARSE: body_of((3,), SPARSE, ALL, raw(1.0, 2.0, 3.0)),
        LEVELS: body_of((3,), LEVELS, raw(3.0), equal_symbols(3, 2)),
        POWERS: body_of((3,), POWERS, integers(0), equal_symbols(3, 0), no_bits()),
        HALF: body_of((1,), HALF, raw(1.0, dtype=torch.float16), integers(10)),
        SKETCH: sketched((3,), (5, 0), NONE, 3, 1),
        LOWRANK: body_of((3, 3), LOWRANK, raw(*[1.0] * 3), raw(*[1e30] * 3)),
        SPHERICAL: spherical(),
        EDEN: eden((3,), integers(1, 4), coarse=3, value=3),
        INDUCED: body_of(
            (3,),
            INDUCED,
            *[field(Coding.NESTED, body_of((3,), DENSE, raw(1.0, 2.0, 3.0)))] * 2,
        ),
    }
    for kind, body in good.items():
        shape = read_shape(body)
        assert read(seal(body), TensorLayout(shape, torch.float32)) is not None, kind
        nested = body_of(shape, SHRUNK, raw(0.5), field(Coding.NESTED, body))
        assert read(seal(nested), TensorLayout(shape, torch.float32)) is not None


def test_accumulate_saturates_like_decode() -> None:
    """Products of finite factors may overflow; they must saturate in a sum too."""
    body = TOO_LARGE["low rank: the product overflows"]
    shape = read_shape(body)
    payload = fll.unpack(seal(body), TensorLayout(shape, torch.float32))
    total = torch.ones(shape, dtype=torch.float64)
    decoders.accumulate([payload], [1.0], total)
    decoded = decoders.decode(payload).double()
    assert decoded.abs().max() == torch.finfo(torch.float32).max
    assert torch.equal(total, 1.0 + decoded)
