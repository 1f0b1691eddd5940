"""A client reads and hashes its stored arrays only where the result is needed."""

from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

import pytest
import torch

from fl_lowrank.clients import ContextHome, FileHome
from fl_lowrank.clients.storage import state_format
from fl_lowrank.downlink import reference_model
from fl_lowrank.wire.manifest import Manifest
from fl_lowrank.wire.requests import EVALUATE
from tests.support.downlink_client import CHAIN, LAYOUT, SECOND, DownlinkClient
from tests.support.mod_requests import FID, Client, reply_in
from tests.support.small_runs import logged


@pytest.mark.parametrize(
    ("feedback", "is_applied", "num_reads"),
    [("ef", True, 0), ("ef", False, 1), ("ef21", True, 1)],
)
def test_evaluation_reads_the_feedback_state_only_to_change_it(
    feedback: str, is_applied: bool, num_reads: int, tmp_path: Path
) -> None:
    tensors = []
    for home in (ContextHome(), FileHome(tmp_path, durable=False)):
        client = Client()
        client.mod.memory = home
        reply = reply_in(client.serve(codec="topk(k=1)", feedback=feedback))
        applied = reply.update_id if is_applied else 0
        asked = {"request_id": (1, 2), "applied": applied, "feedback": feedback}
        with patch.object(
            state_format, "read_body", wraps=state_format.read_body
        ) as read:
            assert not client.serve(purpose=EVALUATE, **asked).has_error()
        assert "is not newer" in client.serve(purpose=EVALUATE, **asked).error.reason
        with home.open(client.context, FID) as slot:
            assert (slot.memory.base, slot.memory.pending) == (applied, None)
            tensors.append(slot.memory.tensors)
    assert read.call_count == num_reads
    torch.testing.assert_close(*tensors, rtol=0, atol=0)


def test_training_detects_damage_that_an_evaluation_has_not_read(
    tmp_path: Path,
) -> None:
    client = Client()
    client.mod.memory = home = FileHome(tmp_path, durable=False)
    first = reply_in(client.serve(codec="topk(k=1)"))
    path = home.path(client.context, FID)
    data = bytearray(path.read_bytes())
    data[-9] ^= 1
    path.write_bytes(data)
    asked = {"applied": first.update_id, "codec": "topk(k=1)"}
    with logged() as lines:
        client.serve(purpose=EVALUATE, request_id=(1, 2), **asked)
        second = reply_in(client.serve(request_id=(1, 3), **asked))
    assert any("is lost" in line for line in lines)
    assert second.lossy == first.lossy  # no residual was added


def test_a_reference_is_fingerprinted_once_after_a_change_of_layout() -> None:
    client = DownlinkClient()
    client.start()
    end = reference_model.fingerprint(SECOND, is_quick=True)
    sent = replace(CHAIN, reference=end, manifest=Manifest(new=LAYOUT), continues=True)
    with patch.object(
        reference_model, "bytes_of", wraps=reference_model.bytes_of
    ) as read:
        assert not client.send(sent.pack()).has_error()
    assert [call.args[0].shape for call in read.call_args_list].count((64,)) == 1
