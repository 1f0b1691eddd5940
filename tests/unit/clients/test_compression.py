"""`CompressionMod` in isolation, called with requests that the tests construct."""

import re
import secrets
import sys
from dataclasses import replace

import numpy as np
import pytest
import torch
from flwr.app import (
    Array,
    ArrayRecord,
    Context,
    Message,
)

from fl_lowrank import ModelCodec
from fl_lowrank.clients import run_log
from fl_lowrank.clients.storage import client_key, default
from fl_lowrank.feedback_state.client import (
    ClientState,
    commit_or_roll_back,
    pack_pending,
)
from fl_lowrank.flower.internals import ErrorCode
from fl_lowrank.model.codec import layout_of
from fl_lowrank.rng import Rng
from fl_lowrank.wire.requests import (
    EVALUATE,
    HELLO,
    REQUEST_KEY,
)
from tests.support.client_states import is_pending, save, to_bytes
from tests.support.mod_requests import (
    BEFORE,
    FID,
    STEP,
    Client,
    message,
    reply_in,
    request,
)
from tests.support.small_runs import logged

LAYOUT = layout_of({"w": torch.zeros(64)})


def test_update_is_weighted_by_examples_and_divided_by_the_scale() -> None:
    answer = Client().serve()
    reply = reply_in(answer)
    update = ModelCodec.decode(reply.lossy, LAYOUT)["w"].numpy()
    np.testing.assert_allclose(update, 10 * STEP / 0.5, rtol=1e-5)
    assert (reply.run_id, reply.generation, reply.request_id, reply.base) == (
        FID,
        1,
        (1, 1),
        0,
    )
    assert answer.content["metrics"]["num-examples"] == 10


def test_a_message_without_a_request_passes_untouched() -> None:
    client = Client()
    answer = client.answer(message(None, {"lr": 0.1}))
    assert answer.content["arrays"]["w"].numpy().tolist() == (BEFORE + STEP).tolist()
    assert client.saw == [["arrays.w", "config.lr"]]
    assert not client.context.state


def test_server_without_compression_causes_one_warning() -> None:
    run_log._logged.clear()
    client = Client()
    with logged() as lines:
        for _ in range(2):
            client.answer(message(None, {"lr": 0.1}))
    (line,) = lines
    assert "models are sent uncompressed. Either the server cannot" in line
    assert "wrap the server's strategy" in line


def test_no_warning_after_the_server_has_requested_compression() -> None:
    run_log._logged.clear()
    client = Client()
    with logged() as lines:
        client.serve()
        client.answer(message(None, {"lr": 0.1}))
    assert not lines


def test_deployed_client_warns_once_per_run(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(sys, "argv", ["/usr/bin/flwr-clientapp"])
    client = Client()
    with logged() as lines:
        for run in (1, 1, 2, 2):
            run_log._logged.clear()  # each message has a new process
            client.context.run_id = run
            client.answer(message(None, {"lr": 0.1}))
    assert ["are sent uncompressed" in line for line in lines] == [True, True]


class MomentsClient(Client):
    """Returns optimizer moments even if the server does not request them."""

    def app(self, message: Message, context: Context) -> Message:
        reply = super().app(message, context)
        reply.content["moments"] = ArrayRecord({"first/w": Array(STEP)})
        return reply


def test_unrequested_moments_are_not_sent(
    caplog: pytest.LogCaptureFixture,
) -> None:
    run_log._logged.clear()
    client = MomentsClient()
    for seq in (1, 2):
        answer = client.serve(request_id=(1, seq))
        assert list(answer.content.array_records) == ["arrays"]
        assert reply_in(answer).manifest.records == ()
    text = (
        "CompressionMod: the server does not request optimizer moments, so none are "
        "sent; set moments=True on the server to exchange them"
    )
    assert caplog.messages.count(text) == 1


def test_an_app_may_exchange_moments_by_itself() -> None:
    asked = message(request().pack())
    asked.content["moments"] = ArrayRecord({"first/w": Array(BEFORE)})
    records = reply_in(MomentsClient().answer(asked)).manifest.records
    assert [record.key for record in records] == ["arrays", "moments"]


def test_request_is_removed_before_the_app_is_called() -> None:
    client = Client()
    client.answer(message(request().pack(), {"lr": 0.1}))
    client.answer(message(request(request_id=(1, 2)).pack()))
    assert client.saw == [["arrays.w", "config.lr"], ["arrays.w"]]


@pytest.mark.parametrize(("partition", "key"), [(3, "partition-3"), (None, "node-7")])
def test_registration_does_not_call_the_app(partition: int | None, key: str) -> None:
    client = Client(partition)
    answer = client.serve(purpose=HELLO)
    assert (
        answer.content[REQUEST_KEY]["client-key"] == key == client_key(client.context)
    )
    assert client.saw == []
    assert not client.context.state


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"request_id": (1, 5)}, r"\(1, 5\) is not newer than \(1, 5\)"),
        ({"request_id": (1, 4)}, "delayed or repeated"),
        ({"request_id": (0, 9)}, "delayed or repeated"),
        ({"request_id": (1, 6), "deadline": 1.0}, "deadline.*server.s.*client.s clock"),
        ({"request_id": (1, 6), "codec": "unknown()"}, "unknown"),
        ({"request_id": (1, 6), "plugins": ("unknown=a-package",)}, "is in a-package"),
        ({"request_id": (1, 6), "feedback": "ef99"}, "ef99"),
    ],
)
def test_rejected_request_leaves_the_state_unchanged(
    changes: dict[str, object], reason: str
) -> None:
    client = Client()
    client.serve(request_id=(1, 5))
    before = to_bytes(default.load_from_context(client.context))
    answer = client.serve(**changes)
    assert answer.has_error()
    assert answer.error.code == ErrorCode.MOD_FAILED_PRECONDITION
    assert re.search(reason, answer.error.reason)
    assert answer.error.reason.startswith("CompressionMod: ")
    assert to_bytes(default.load_from_context(client.context)) == before
    assert len(client.saw) == 1  # the training function was not called again


@pytest.mark.parametrize("data", [b"", b"FQ", bytes(200), request().pack()[:-1]])
def test_corrupted_request_gives_an_error_reply(data: bytes) -> None:
    client = Client()
    answer = client.answer(message(data))
    assert answer.has_error()
    assert "envelope" in answer.error.reason
    assert client.saw == []


def test_request_of_the_wrong_type_gives_an_error_reply() -> None:
    answer = Client().answer(message(None, {REQUEST_KEY: "text", "lr": 1.0}))
    assert "envelope" in answer.error.reason


def test_state_is_saved_before_the_reply_is_returned() -> None:
    client = Client()
    reply = reply_in(client.serve(codec="*: topk(k=4)"))
    memory = default.load_from_context(client.context)
    assert memory is not None
    assert is_pending(memory, reply)
    expected = 10 * STEP / 0.5
    expected[-4:] = 0.0  # the largest entries were sent
    np.testing.assert_allclose(memory.tensors["w"].numpy(), expected, rtol=1e-5)


def test_pending_update_of_an_earlier_release_commits_to_the_same_residual() -> None:
    """Earlier releases stored the full update together with the pending payload."""
    client = Client()
    update_id = reply_in(client.serve(codec="*: topk(k=4)")).update_id
    memory = default.load_from_context(client.context)
    assert memory is not None
    whole, layout = {"w": torch.from_numpy(10 * STEP / 0.5)}, layout_of(memory.tensors)
    payload, _ = ModelCodec("topk(k=4)").encode(whole, {}, Rng(0))
    pending = update_id, pack_pending(layout, payload)
    save(client.context, replace(memory, tensors=whole, pending=pending))
    client.serve(purpose=EVALUATE, request_id=(1, 2), applied=update_id)
    found = default.load_from_context(client.context)
    assert found is not None
    torch.testing.assert_close(found.tensors, memory.tensors)


def test_residual_of_an_applied_update_survives_a_lost_update() -> None:
    client, codec = Client(), "*: topk(k=4)"
    client.serve(codec=codec)
    client.serve(purpose=EVALUATE, request_id=(1, 2), applied=0)
    assert (
        default.load_from_context(client.context).tensors == {}
    )  # the lost update was rolled back
    update_id = reply_in(client.serve(codec=codec, request_id=(1, 3))).update_id
    client.serve(purpose=EVALUATE, request_id=(1, 4), applied=update_id)
    residual = default.load_from_context(client.context).tensors["w"]
    update = torch.from_numpy(10 * STEP / 0.5)
    assert torch.count_nonzero(residual) == 60
    torch.testing.assert_close(residual[:60], update[:60])
    client.serve(codec=codec, request_id=(1, 5), applied=update_id)
    client.serve(purpose=EVALUATE, request_id=(1, 6), applied=update_id)
    assert torch.equal(default.load_from_context(client.context).tensors["w"], residual)


def test_arrays_of_an_evaluation_are_exact() -> None:
    reply = reply_in(Client().serve(purpose=EVALUATE, codec="*: topk(k=4)"))
    found = ModelCodec.decode(reply.exact, LAYOUT)["w"]
    assert found.tolist() == (BEFORE + STEP).tolist()


def test_identical_updates_get_distinct_ids() -> None:
    replies = [reply_in(Client().serve()) for _ in range(20)]
    assert len({r.update_id for r in replies}) == 20
    assert len({r.lossy for r in replies}) == 1


def test_new_run_starts_with_an_empty_residual() -> None:
    client = Client()
    client.serve(codec="*: topk(k=4)", request_id=(9, 9))
    # Use a random run ID, since a second run stores its state in a shared folder.
    reply = reply_in(client.serve(run_id=secrets.token_bytes(16), request_id=(1, 1)))
    update = ModelCodec.decode(reply.lossy, LAYOUT)["w"].numpy()
    np.testing.assert_allclose(update, 10 * STEP / 0.5, rtol=1e-5)


@pytest.mark.parametrize(
    ("feedback", "changes", "base"),
    [
        ("ef", {"run_id": bytes(16), "request_id": (0, 1)}, 0),
        ("ef21", {"generation": 2, "applied": 5}, 0),
        ("ef", {"applied": 9}, 9),
        ("ef21", {"applied": 9}, 0),
    ],
)
def test_a_state_that_the_server_does_not_know_is_emptied(feedback, changes, base):
    stored = ClientState(FID, feedback, 1, (1, 0), 5, {"w": torch.ones(64)})
    asked = request(feedback=feedback, **changes)
    found = commit_or_roll_back(stored, asked, LAYOUT)
    assert (found.tensors, found.base, found.seen) == ({}, base, asked.request_id)
