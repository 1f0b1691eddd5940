"""Tests for the downlink message: round trips and header validation."""

import random
from dataclasses import replace

import pytest

from fl_lowrank.downlink import message
from fl_lowrank.downlink.message import MAX_LINKS, Broadcast, StoredDelta
from fl_lowrank.errors import VersionError, WireError
from fl_lowrank.wire.framing import checksum

LINKS = (
    StoredDelta(2**64 - 1, b"first"),
    StoredDelta(7, b""),
    StoredDelta(1, b"third"),
)
SENT = Broadcast(3, 2**40, links=LINKS, rest=b"step", exact=b"exact")
UNCOMPRESSED = Broadcast(3, 12, is_uncompressed=True, rest=b"step")
HEADER_BYTES = 38 + 3 * 16 + 4


@pytest.mark.parametrize("sent", [SENT, UNCOMPRESSED, Broadcast(1, 0)])
def test_broadcast_round_trips(sent: Broadcast) -> None:
    assert Broadcast.unpack(sent.pack()) == sent


def test_header_size_is_pinned() -> None:
    assert len(SENT.pack()) == HEADER_BYTES + len(b"firstthirdstepexact")


def test_truncated_or_extended_message_is_rejected() -> None:
    data = SENT.pack()
    for size in range(len(data)):
        with pytest.raises(WireError):
            Broadcast.unpack(data[:size])
    with pytest.raises(WireError, match="left over"):
        Broadcast.unpack(data + b"\0")


def test_any_flipped_header_bit_is_rejected() -> None:
    data = SENT.pack()
    for bit in range(8 * HEADER_BYTES):
        changed = bytearray(data)
        changed[bit // 8] ^= 1 << bit % 8
        with pytest.raises(WireError):
            Broadcast.unpack(bytes(changed))


def test_an_invalid_header_is_rejected() -> None:
    many = replace(SENT, links=LINKS[:1] * (MAX_LINKS + 1))
    for sent in (replace(SENT, is_uncompressed=True), many):
        with pytest.raises(WireError, match="invalid header"):
            Broadcast.unpack(sent.pack())
    fits = replace(SENT, links=LINKS[:1] * MAX_LINKS)
    assert Broadcast.unpack(fits.pack()) == fits


def test_unknown_version_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    data = SENT.pack()
    monkeypatch.setattr(message, "VERSION", 9)
    with pytest.raises(VersionError, match="expected format version 9, found 1"):
        Broadcast.unpack(data)


def test_random_bytes_and_huge_declared_lengths_are_rejected() -> None:
    rng = random.Random(0)
    for _ in range(5_000):
        with pytest.raises(WireError):
            Broadcast.unpack(rng.randbytes(rng.randrange(200)))
    # Declare 2^64 - 1 bytes for `rest`, with a valid checksum.
    header = bytearray(Broadcast(1, 0).pack()[:-4])
    header[22:30] = b"\xff" * 8
    with pytest.raises(WireError, match="truncated"):
        Broadcast.unpack(bytes(header) + checksum(bytes(header)))
