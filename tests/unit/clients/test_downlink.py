"""The client's side of the compressed downlink, including malformed messages."""

import random
import sys
import tracemalloc
from pathlib import Path

import numpy as np
import pytest
import torch

from fl_lowrank.clients import FileHome
from fl_lowrank.clients.storage import default
from fl_lowrank.downlink.message import MAX_LINKS, Broadcast, StoredDelta
from fl_lowrank.downlink.reference_model import apply_delta
from fl_lowrank.model.codec import ModelCodec
from fl_lowrank.wire.framing import checksum
from fl_lowrank.wire.requests import EVALUATE
from tests.support.downlink_client import (
    CHAIN,
    LAYOUT,
    LINK,
    MOVE,
    NO_EXACT,
    OTHER,
    SECOND,
    STEP,
    DownlinkClient,
    payload,
)
from tests.support.mod_requests import (
    BEFORE,
    FID,
    reply_in,
)

APP_STEP = np.linspace(1, 2, 64, dtype=np.float32)


def sealed(body: bytes) -> bytes:
    return body + checksum(body)


def test_the_update_is_relative_to_the_reconstructed_model() -> None:
    client = DownlinkClient()
    assert not client.start().has_error()
    reply = reply_in(client.send(CHAIN.pack(), codec="w: identity()"))
    given = apply_delta(SECOND, STEP, LAYOUT)["w"].numpy()
    assert client.given[0].tobytes() == BEFORE.tobytes()
    assert client.given[1].tobytes() == given.tobytes()
    # The app returns BEFORE + APP_STEP, whatever model it received.
    update = ModelCodec.decode(reply.lossy, LAYOUT)["w"].numpy()
    ended = client.given[1] + update / 20
    np.testing.assert_allclose(ended, BEFORE + APP_STEP, atol=1e-4)
    memory = default.load_from_context(client.context, default.REFERENCE_KEY)
    assert memory is not None
    assert torch.equal(memory.tensors["w"], SECOND["w"])
    assert client.saw == [["arrays.w"]] * 2


def test_evaluation_also_receives_the_reconstructed_model() -> None:
    client = DownlinkClient()
    client.start(purpose=EVALUATE)
    client.send(CHAIN.pack(), purpose=EVALUATE)
    assert (
        client.given[1].tobytes()
        == apply_delta(SECOND, STEP, LAYOUT)["w"].numpy().tobytes()
    )


def test_a_client_without_a_reference_reports_it() -> None:
    client = DownlinkClient()
    answer = client.send(CHAIN.pack())
    assert "has no reference model for this run" in answer.error.reason
    client.start(run_id=bytes(16))  # another run
    answer = client.send(CHAIN.pack())
    assert "has no reference model for this run" in answer.error.reason
    assert len(client.given) == 1


def test_late_uncompressed_model_is_rejected() -> None:
    client = DownlinkClient()
    client.start()
    client.send(CHAIN.pack())
    before = client.kept()
    answer = client.start(request_id=(1, 1))
    assert answer.has_error()
    assert client.kept() == before


HOSTILE = {
    "another shape": StoredDelta(LINK.before, payload(1, numel=65)),
    "other names": StoredDelta(LINK.before, OTHER),
    "no payload": StoredDelta(LINK.before, b""),
    "not its end": StoredDelta(LINK.before, payload(3)),
    "an unknown beginning": StoredDelta(5, MOVE),
}


@pytest.mark.parametrize("what", HOSTILE)
def test_invalid_delta_leaves_the_state_unchanged(what: str) -> None:
    client = DownlinkClient()
    client.start()
    before = client.kept()
    sent = Broadcast(CHAIN.reference, 2**63, links=(HOSTILE[what],), exact=NO_EXACT)
    answer = client.send(sent.pack())
    assert answer.has_error()
    assert answer.error.reason.startswith("CompressionMod: ")
    assert client.kept() == before
    assert len(client.given) == 1
    assert not client.send(CHAIN.pack()).has_error()  # the reference is intact


def test_mutated_broadcast_is_rejected_or_harmless() -> None:
    """No mutation raises, yields a different model, or corrupts the reference."""
    client, rng, data = DownlinkClient(), random.Random(3), CHAIN.pack()
    client.start()
    num_refused = 0
    before, expected = client.kept(), apply_delta(SECOND, STEP, LAYOUT)["w"].numpy()
    for _ in range(500):
        changed = bytearray(data)
        for _ in range(rng.randrange(1, 4)):
            place = rng.randrange(len(changed))
            kind = rng.randrange(3)
            if kind == 0:
                changed[place] ^= 1 << rng.randrange(8)
            elif kind == 1:
                del changed[place : place + rng.randrange(1, 9)]
            else:
                changed[place:place] = rng.randbytes(rng.randrange(1, 9))
        if rng.random() < 0.5:  # give the header a valid checksum
            size = 38 + 16
            changed[: size + 4] = sealed(bytes(changed[:size]))
        if bytes(changed) == data:
            continue
        answer = client.send(bytes(changed))
        if answer.has_error():
            assert client.kept() == before
            num_refused += 1
            continue
        # The announced model size only selects the storage backend.
        assert client.given[-1].tobytes() == expected.tobytes()
        client = DownlinkClient()
        client.start()
        before = client.kept()
    assert num_refused > 450


def test_huge_announced_sizes_do_not_allocate_memory() -> None:
    client = DownlinkClient()
    client.start()
    head = bytearray(Broadcast(CHAIN.reference, 2**63, rest=b"").pack()[:-4])
    head[22:38] = b"\xff" * 16
    many = Broadcast(1, 0, links=(StoredDelta(7, MOVE),) * MAX_LINKS).pack()
    tracemalloc.start()
    for data in (sealed(bytes(head)), many):
        assert client.send(data).has_error()
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert peak < 2_000_000


def test_reference_and_feedback_state_are_stored_in_separate_files(
    tmp_path: Path,
) -> None:
    client = DownlinkClient()
    client.mod.memory = home = FileHome(tmp_path)
    client.start()
    client.send(CHAIN.pack())
    folder = home.path(client.context, FID).parent
    full = {p.name for p in folder.iterdir() if p.suffix == ".full"}
    model = f"{FID.hex()}-model-{CHAIN.reference:016x}.full"
    assert full == {f"{FID.hex()}.full", f"{FID.hex()}-reference.full", model}
    path = home.path(client.context, FID, "reference")
    assert sys.platform == "win32" or path.stat().st_mode & 0o777 == 0o600
    mtime = path.stat().st_mtime_ns
    client.send(Broadcast(CHAIN.reference, 256, rest=STEP, exact=NO_EXACT).pack())
    assert path.stat().st_mtime_ns == mtime  # an unchanged reference is not rewritten
    assert not client.context.state
    path.write_bytes(path.read_bytes()[:-9])  # truncate the file
    answer = client.send(CHAIN.pack())
    assert "has lost it" in answer.error.reason
    assert not client.start().has_error()
    assert not client.send(CHAIN.pack()).has_error()
