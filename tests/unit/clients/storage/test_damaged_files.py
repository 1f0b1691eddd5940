"""Reading corrupted state raises `WireError` or succeeds, with bounded memory."""

import json
import random
import struct
import zlib

import pytest
import torch

from fl_lowrank.errors import WireError
from fl_lowrank.feedback_state.client import ClientState
from tests.support.client_states import from_bytes, to_bytes
from tests.support.forged_messages import mutated

NUM_MUTATIONS = 10_000
_FRAME = struct.Struct("<4sI")
VALUES = [
    *(0, -1, 1, 2**63, 2**64, 10**30, 1.5, 1e300, "", "x", "00", None, True, [], {}),
    *([[]], [["w", "float32", [1]]], [["w", "float32", [10**12]]], [10**12, 1]),
    *([["w", "float32", [-1]]], [["w", "int8", [1]]], [["w", "float32", [0, 2**62]]]),
]


def sample_state() -> ClientState:
    tensors = {"w": torch.arange(6.0).reshape(2, 3), "b": torch.ones(3).double()}
    state = {"w/right": torch.ones(3, 2), "b/age": torch.zeros(1)}
    before, pending = {"w": torch.ones(2, 3)}, (9, b"payload")
    return ClientState(
        bytes(range(16)), "ef", 5, (6, 7), 8, tensors, pending, before, True, state
    )


def with_checksum(body: bytes) -> bytes:
    return body + zlib.crc32(body).to_bytes(4, "little")


def split_frame(data: bytes) -> tuple[bytes, bytes]:
    """Return the JSON header and the body, without checksums."""
    _, length = _FRAME.unpack_from(data)
    text = data[_FRAME.size : _FRAME.size + length]
    return text, data[_FRAME.size + length + 4 : -4]


def join_frame(text: bytes, body: bytes) -> bytes:
    return with_checksum(_FRAME.pack(b"FLM1", len(text)) + text) + with_checksum(body)


def read(data: bytes) -> ClientState | None:
    try:
        memory = from_bytes(data)
    except WireError:
        return None
    parts = memory.tensors, memory.before or {}, memory.state
    entries = [tensor for part in parts for tensor in part.values()]
    assert sum(t.numel() * t.itemsize for t in entries) <= len(data)
    assert len(memory.run_id) == 16
    assert all(type(n) is int for n in (*memory.seen, memory.base, memory.generation))
    return memory


def test_valid_state_survives_splitting_and_joining() -> None:
    data = to_bytes(sample_state())
    assert join_frame(*split_frame(data)) == data
    assert read(data) is not None


def test_every_truncation_and_corrupted_byte_is_detected() -> None:
    data = to_bytes(sample_state())
    for size in range(len(data)):
        with pytest.raises(WireError):
            from_bytes(data[:size])
    for place in range(len(data)):
        damaged = bytearray(data)
        damaged[place] ^= 1 << place % 8
        with pytest.raises(WireError):
            from_bytes(bytes(damaged))


def test_corruption_with_valid_checksums_is_rejected_or_harmless() -> None:
    data = to_bytes(sample_state())
    text, body = split_frame(data)
    rng, accepted = random.Random(0), 0
    for i in range(NUM_MUTATIONS):
        head, rest = text, body
        match i % 4:
            case 0:
                head = mutated(text, [text], rng)
            case 1:
                rest = mutated(body, [body], rng)
            case 2:
                fields = json.loads(text)
                key = rng.choice(list(fields))
                if rng.random() < 0.2:
                    del fields[key]
                else:
                    fields[key] = rng.choice(VALUES)
                head = json.dumps(fields).encode()
            case _:
                head, rest = mutated(text, [text], rng), mutated(body, [body], rng)
        accepted += read(join_frame(head, rest)) is not None
    assert NUM_MUTATIONS // 50 < accepted < NUM_MUTATIONS // 2


def test_deeply_nested_and_long_headers_are_rejected() -> None:
    _, body = split_frame(to_bytes(sample_state()))
    for text in (b"[" * 100_000, b"9" * 100_000, b'{"fid":' * 10_000, b"{}", b"null"):
        assert read(join_frame(text, body)) is None
