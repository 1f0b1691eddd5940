"""Tests for the serialization of requests and replies."""

import random
import zlib
from dataclasses import fields, replace

import pytest

from fl_lowrank.errors import SettingError, VersionError, WireError
from fl_lowrank.wire.keys import PROTOCOL_VERSION
from fl_lowrank.wire.requests import (
    EVALUATE,
    HELLO,
    STYPE,
    TRAIN,
    VERSION,
    Reply,
    Request,
)
from tests.support.forged_messages import mutated

UINT64_MAX = 2**64 - 1
REQUEST = Request(
    purpose=TRAIN,
    run_id=bytes(range(16)),
    generation=1,
    request_id=(2, 3),
    applied=4,
    seed=5,
    learning_rate=0.1,
    deadline=1e9,
    codec="topk(fraction=0.01) >> natural()",
    feedback="ef21",
    weight_key="num-examples",
    exact=("*.bias", "head*"),
)
REPLY = Reply(
    run_id=bytes(range(16)),
    generation=1,
    request_id=(2, 3),
    base=4,
    update_id=5,
    encode_seconds=0.25,
    error_dropped=False,
    lossy=b"lossy part",
    exact=b"exact part",
)


def sealed(body: bytes) -> bytes:
    return body + zlib.crc32(body).to_bytes(4, "little")


@pytest.mark.parametrize(
    "request_",
    [
        REQUEST,
        replace(REQUEST, purpose=HELLO, codec="", feedback="", weight_key="", exact=()),
        replace(REQUEST, purpose=EVALUATE, exact=("",)),
        replace(REQUEST, exact=("", "", "x")),
        replace(
            REQUEST, generation=0, request_id=(0, 0), applied=0, seed=0, deadline=-1e300
        ),
        replace(
            REQUEST,
            generation=UINT64_MAX,
            request_id=(UINT64_MAX, UINT64_MAX),
            applied=UINT64_MAX,
            seed=UINT64_MAX,
        ),
        replace(REQUEST, learning_rate=5e-324, deadline=float("inf")),
        replace(REQUEST, learning_rate=1.7e308, run_id=b"\xff" * 16),
        replace(REQUEST, codec="é" * 2000, exact=("重み.*",)),
        replace(REQUEST, needs_individual_update=True, personal=("a",)),
        replace(REQUEST, weight=0.1, example_weight=5e-324),
        replace(REQUEST, feedback="a/*: plain; *: ef"),
        replace(REQUEST, codec="a/*: waterfill(ratio=0.1); *: waterfill(ratio=0.01)"),
        replace(REQUEST, weight=1e12, example_weight=1.7e308),
    ],
)
def test_requests_round_trip(request_: Request) -> None:
    assert Request.unpack(request_.pack()) == request_


@pytest.mark.parametrize(
    "reply",
    [
        REPLY,
        replace(REPLY, lossy=b"", exact=b""),
        replace(REPLY, lossy=b"", exact=b"x", error_dropped=True),
        replace(
            REPLY,
            generation=UINT64_MAX,
            request_id=(UINT64_MAX, UINT64_MAX),
            base=UINT64_MAX,
            update_id=UINT64_MAX,
        ),
        replace(
            REPLY,
            generation=0,
            request_id=(0, 0),
            base=0,
            update_id=1,
            encode_seconds=0.0,
        ),
        replace(REPLY, lossy=bytes(100_000), exact=b"FR\x01" * 9),
    ],
)
def test_replies_round_trip(reply: Reply) -> None:
    data = reply.pack()
    read = Reply.unpack(data)
    assert read == reply
    assert isinstance(read.lossy, memoryview)
    assert read.lossy.obj is data  # not a copy
    in_place = {"lossy": memoryview, "exact": memoryview}
    assert {f.name: type(getattr(read, f.name)) for f in fields(read)} == {
        f.name: type(getattr(reply, f.name)) for f in fields(reply)
    } | in_place


def test_header_overhead_is_small() -> None:
    empty = replace(REQUEST, codec="", feedback="", weight_key="", exact=())
    assert len(empty.pack()) <= 90
    assert len(replace(REPLY, lossy=b"", exact=b"").pack()) <= 80


def test_stype_contains_the_version() -> None:
    assert f"fl-lowrank/{VERSION}" == STYPE


@pytest.mark.parametrize("message", [replace(REQUEST, purpose=HELLO), REPLY])
def test_unknown_versions_are_reported(message: Request | Reply) -> None:
    packed = bytearray(message.pack())
    for version in {*range(256)} - {VERSION}:
        packed[2] = version
        with pytest.raises(VersionError, match=f"version {VERSION}, found {version};"):
            type(message).unpack(bytes(packed))


@pytest.mark.parametrize("purpose", [TRAIN, EVALUATE])
def test_a_request_of_another_protocol_version_is_refused(purpose: int) -> None:
    packed = bytearray(replace(REQUEST, purpose=purpose).pack())
    for version in {*range(256)} - {PROTOCOL_VERSION}:
        packed[2] = version
        found = "13 or earlier" if version == 1 else f"{version};"
        text = f"version {PROTOCOL_VERSION}, found {found}.* install the same release"
        with pytest.raises(VersionError, match=text):
            Request.unpack(bytes(packed))


def test_any_flipped_header_bit_is_detected() -> None:
    request, reply = REQUEST.pack(), REPLY.pack()
    header_size = len(reply) - len(REPLY.lossy) - len(REPLY.exact)
    for bit in range(8 * len(request)):
        corrupted = bytearray(request)
        corrupted[bit // 8] ^= 1 << bit % 8
        with pytest.raises(WireError):
            Request.unpack(bytes(corrupted))
    for bit in range(8 * header_size):
        corrupted = bytearray(reply)
        corrupted[bit // 8] ^= 1 << bit % 8
        with pytest.raises(WireError):
            Reply.unpack(bytes(corrupted))


def test_truncation_is_detected() -> None:
    """Skips the exact part of a reply, which has a separate checksum."""
    request, reply = REQUEST.pack(), REPLY.pack()
    for size in range(len(request)):
        with pytest.raises(WireError):
            Request.unpack(request[:size])
    for size in range(len(reply) - len(REPLY.exact)):
        with pytest.raises(WireError):
            Reply.unpack(reply[:size])
    with pytest.raises(WireError):
        Request.unpack(request + b"\0")


def test_requests_and_replies_cannot_be_confused() -> None:
    with pytest.raises(WireError, match="starts with b'FR'"):
        Reply.unpack(REQUEST.pack())
    with pytest.raises(WireError, match="starts with b'FQ'"):
        Request.unpack(REPLY.pack())


@pytest.mark.parametrize(
    "request_",
    [
        replace(REQUEST, purpose=3),
        replace(REQUEST, learning_rate=0.0),
        replace(REQUEST, learning_rate=-1.0),
        replace(REQUEST, learning_rate=float("inf")),
        replace(REQUEST, learning_rate=float("nan")),
        replace(REQUEST, deadline=float("nan")),
        replace(REQUEST, weight=-1.0),
        replace(REQUEST, example_weight=0.0),
        replace(REQUEST, weight=float("nan")),
        replace(REQUEST, example_weight=float("inf")),
    ],
)
def test_requests_with_invalid_values_are_rejected(request_: Request) -> None:
    with pytest.raises(WireError):
        Request.unpack(request_.pack())


@pytest.mark.parametrize(
    "reply",
    [
        replace(REPLY, update_id=0),
        replace(REPLY, nmse=-1.0),
        replace(REPLY, nmse=float("nan")),
        replace(REPLY, nmse=float("inf")),
        replace(REPLY, encode_seconds=-1.0),
        replace(REPLY, encode_seconds=float("nan")),
        replace(REPLY, encode_seconds=float("inf")),
    ],
)
def test_replies_with_invalid_values_are_rejected(reply: Reply) -> None:
    with pytest.raises(WireError):
        Reply.unpack(reply.pack())


def test_invalid_request_strings_are_rejected() -> None:
    header = replace(REQUEST, codec="", feedback="", weight_key="", exact=()).pack()[
        :-6
    ]
    assert Request.unpack(sealed(header + b"a\0b\0c")).weight_key == "c"
    for texts in (b"", b"a\0b", b"\xff\0b\0c", b"a\0b\0" + b"c" * 9000):
        with pytest.raises(WireError):
            Request.unpack(sealed(header + texts))


def test_unknown_flags_are_rejected() -> None:
    header = bytearray(replace(REPLY, lossy=b"", exact=b"").pack()[:-4])
    for flags in (0, 1):
        header[3] = flags
        assert Reply.unpack(sealed(bytes(header))).error_dropped == bool(flags)
    header[3] = 2
    with pytest.raises(WireError):
        Reply.unpack(sealed(bytes(header)))


@pytest.mark.parametrize(
    "request_",
    [
        replace(REQUEST, run_id=b""),
        replace(REQUEST, run_id=bytes(17)),
        replace(REQUEST, codec="topk(k=9)\0"),
        replace(REQUEST, exact=("a\0b",)),
        replace(REQUEST, exact=("x" * 100,) * 100),
    ],
)
def test_packing_rejects_requests_beyond_the_limits(request_: Request) -> None:
    with pytest.raises(SettingError):
        request_.pack()


NUM_MUTATIONS = 4_000


def test_corrupted_request_is_rejected_or_has_valid_fields() -> None:
    """The checksum is recomputed, so that only field validation can reject it."""
    rng = random.Random(8)
    packed, accepted = REQUEST.pack(), 0
    for _ in range(NUM_MUTATIONS):
        body = mutated(packed[:-4], [packed], rng)
        try:
            found = Request.unpack(sealed(body))
        except WireError:
            continue
        accepted += 1
        assert len(found.run_id) == 16
        assert 0.0 < found.learning_rate < float("inf")
        assert found.deadline == found.deadline
        assert Request.unpack(found.pack()) == found
    assert NUM_MUTATIONS // 10 < accepted < NUM_MUTATIONS * 9 // 10


def test_corrupted_reply_is_rejected_or_has_valid_fields() -> None:
    rng = random.Random(9)
    packed, accepted = REPLY.pack(), 0
    size = len(packed) - len(REPLY.lossy) - len(REPLY.exact)
    header, rest = packed[: size - 4], packed[size:]
    for _ in range(NUM_MUTATIONS):
        corrupted = mutated(header, [header], rng)
        try:
            found = Reply.unpack(sealed(corrupted) + rest)
        except WireError:
            continue
        accepted += 1
        assert found.update_id != 0
        assert 0.0 <= found.encode_seconds < float("inf")
        assert b"".join((found.lossy, found.exact)) == rest
        assert Reply.unpack(found.pack()) == found
    assert NUM_MUTATIONS // 10 < accepted < NUM_MUTATIONS * 9 // 10
