"""Client state round-trips through its file format and through Flower's Context."""

import json
import random
import sys
from dataclasses import replace
from io import BytesIO

import pytest
import torch
from flwr.app import ArrayRecord, ConfigRecord
from flwr.common.serde import context_from_proto, context_to_proto
from flwr.proto.message_pb2 import Context as ProtoContext

from fl_lowrank.clients.storage import default, state_format
from fl_lowrank.errors import InputError, WireError
from fl_lowrank.feedback_state.client import ClientState
from fl_lowrank.wire.framing import CHECKSUM_SIZE, checksum
from tests.support.client_states import (
    FID,
    FULL,
    assert_same,
    assert_same_state,
    context,
    from_bytes,
    save,
    to_bytes,
)


@pytest.mark.parametrize("memory", [FULL, ClientState(bytes(16), "plain")])
def test_state_round_trip_is_bit_exact(memory: ClientState) -> None:
    before = context()
    save(before, memory)
    proto = context_to_proto(before).SerializeToString()
    after = context_from_proto(ProtoContext.FromString(proto))
    loaded = default.load_from_context(after)
    assert loaded is not None
    assert_same(memory, loaded)
    assert to_bytes(loaded) == to_bytes(memory)
    state = default.load_from_context(after, with_body=False)
    assert_same_state(state, memory)
    assert state is not None
    assert not state.tensors


def test_fresh_context_has_no_state() -> None:
    assert default.load_from_context(context()) is None
    assert default.load_from_context(context(), with_body=False) is None


def test_saving_replaces_the_state_and_keeps_other_records() -> None:
    here = context()
    here.state["mine"] = ConfigRecord({"a": 1})
    save(here, FULL)
    save(here, ClientState(bytes(16), "plain"))
    loaded = default.load_from_context(here)
    assert loaded is not None
    assert loaded.feedback == "plain"
    assert set(here.state) == {"mine", default.STATE_KEY}


@pytest.mark.parametrize("record", [ConfigRecord({"a": 1}), ArrayRecord({})])
def test_foreign_record_in_the_context_is_rejected(record: ConfigRecord) -> None:
    here = context()
    here.state[default.STATE_KEY] = record
    with pytest.raises(WireError, match="use another key for your own state"):
        default.load_from_context(here)


def test_16_bit_entries_take_two_bytes() -> None:
    def size(dtype: torch.dtype) -> int:
        tensors = {"w": torch.zeros(10_000, dtype=dtype)}
        return len(to_bytes(ClientState(FID, "ef", tensors=tensors)))

    for dtype in (torch.float16, torch.bfloat16):
        assert 20_000 < size(dtype) < 20_500 < size(torch.float32)


def test_tensors_are_written_without_a_copy() -> None:
    w = torch.zeros(1000)
    parts = state_format.serialize_state(ClientState(FID, "ef", tensors={"w": w}))
    (raw,) = [p for p in parts if isinstance(p, memoryview)]
    w[0] = 1.0
    assert (
        bytes(raw[:4]) == b"\x00\x00\x80\x3f"[:: 1 if sys.byteorder[0] == "l" else -1]
    )


def test_unsupported_dtypes_are_not_written() -> None:
    memory = ClientState(FID, "ef", tensors={"w": torch.zeros(3, dtype=torch.int64)})
    with pytest.raises(InputError, match="expected tensors of float16"):
        to_bytes(memory)


DATA = to_bytes(FULL)


def test_every_truncation_is_rejected() -> None:
    for size in range(len(DATA)):
        with pytest.raises(WireError):
            from_bytes(DATA[:size])
    with pytest.raises(WireError, match=r"expected a (header|body) of"):
        from_bytes(DATA + b"\0")


def test_flipped_bits_are_rejected() -> None:
    rng = random.Random(1)
    places = range(len(DATA)) if len(DATA) < 300 else rng.sample(range(len(DATA)), 300)
    for place in [*range(16), *places]:
        changed = bytearray(DATA)
        changed[place] ^= 1 << rng.randrange(8)
        with pytest.raises(WireError):
            from_bytes(bytes(changed))


def split_frame(data: bytes) -> tuple[dict[str, object], bytes]:
    """Return the parsed header, and the body with its checksum."""
    _, length = state_format.FRAME.unpack_from(data)
    end = state_format.FRAME.size + length
    return json.loads(data[state_format.FRAME.size : end]), data[end + CHECKSUM_SIZE :]


def with_header(**changes: object) -> bytes:
    """Return ``DATA`` with changed header fields and valid checksums."""
    header, body = split_frame(DATA)
    header |= changes
    text = json.dumps(header).encode()
    framed = state_format.FRAME.pack(b"FLM1", len(text)) + text
    return framed + checksum(framed) + body


@pytest.mark.parametrize(
    "changes",
    [
        {"seen": [1]},
        {"seen": None},
        {"seen": [1, "2"]},
        {"epoch": -1},
        {"epoch": 2**64},
        {"base": 1.5},
        {"base": True},
        {"gave_up": 1},
        {"feedback": 3},
        {"fid": "00"},
        {"fid": "xy" * 16},
        {"ident": None},
        {"pending": [1, 2]},
        {"payload": 10**18},
        {"payload": -1},
        {"order": "middle"},
        {"tensors": [["w", "float32", [10**12]]]},
        {"tensors": [["w", "float32", [2**63, 2**63]]]},
        {"tensors": [["w", "float32", [-3, -4]]]},
        {"tensors": [["w", "int7", [3]]]},
        {"tensors": [["w", "float32"]]},
        {"tensors": {"w": 1}},
        {"tensors": 7},
        {"codec": [[1, "float32", [3]]]},
    ],
)
def test_invalid_headers_are_rejected(changes: dict[str, object]) -> None:
    assert_same(from_bytes(with_header()), FULL)
    with pytest.raises(WireError):
        from_bytes(with_header(**changes))


def test_invalid_shapes_are_rejected() -> None:
    empty = to_bytes(ClientState(FID, "ef"))
    header, body = split_frame(empty)
    header["tensors"] = [["w", "float32", [0, 2**63, 2**63]]]
    text = json.dumps(header).encode()
    framed = state_format.FRAME.pack(b"FLM1", len(text)) + text
    data = framed + checksum(framed) + body
    with pytest.raises(WireError, match="expected a valid shape"):
        from_bytes(data)


def test_deeply_nested_header_is_rejected() -> None:
    text = b"[" * 200_000
    framed = state_format.FRAME.pack(b"FLM1", len(text)) + text
    with pytest.raises(WireError, match="invalid header"):
        from_bytes(framed + checksum(framed))


def test_header_alone_holds_the_protocol_state() -> None:
    newer = replace(FULL, seen=(2_000_000_000, 1), pending=None)
    (data,) = state_format.serialize_state(
        newer, owner="node-1", ident="abc", with_body=False
    )
    header = state_format.read_header(BytesIO(data))
    assert (header.owner, header.ident) == ("node-1", "abc")
    assert header.body_size == 0
    assert_same_state(header.client_state, newer)
