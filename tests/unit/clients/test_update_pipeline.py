"""The steps by which a client computes and encodes an update."""

from dataclasses import replace

import pytest
import torch

from fl_lowrank.clients.update_encoding import add_residual, encode_update
from fl_lowrank.feedback_state.client import ClientState, commit_or_roll_back
from fl_lowrank.feedback_state.server import REQUEST_TEMPLATE
from fl_lowrank.model.codec import ModelCodec, layout_of
from fl_lowrank.plan.rules import ArrayPlan, Mode, Reason

UPLINK = "topk(k=1)"


@pytest.mark.parametrize("mode", [Mode.EXACT, Mode.COMPRESSED])
def test_lost_update_leaves_all_residuals_unchanged(mode: Mode) -> None:
    """This includes an array that was sent exactly, without its residual."""
    errors = {"w": torch.tensor([0.5, 0.0, -3.0]), "b": torch.tensor([1.0, 2.0])}
    before = ClientState(REQUEST_TEMPLATE.run_id, "ef", tensors=errors)
    request = replace(REQUEST_TEMPLATE, feedback="ef", codec=UPLINK, request_id=(1, 1))
    update = {name: torch.ones_like(x) for name, x in errors.items()}
    layout = layout_of(update)

    memory = commit_or_roll_back(before, request, layout)
    memory, to_send, _ = add_residual(
        memory, request, update, {"b": ArrayPlan(mode, Reason.DEFAULT)}
    )
    counted = 0.0 if mode == "exact" else errors["b"]
    torch.testing.assert_close(to_send["b"], update["b"] + counted)
    memory, *_ = encode_update(memory, request, to_send, ModelCodec(UPLINK))

    later = commit_or_roll_back(memory, replace(request, request_id=(1, 2)), layout)
    torch.testing.assert_close(later.tensors, errors)
