"""A client verifies an uncompressed model before it keeps that as its reference."""

from dataclasses import replace

import pytest
import torch

from fl_lowrank.downlink.client import apply_broadcast
from fl_lowrank.errors import WireError
from fl_lowrank.feedback_state.server import REQUEST_TEMPLATE
from fl_lowrank.wire.refusals import Refusal
from tests.support.downlink_network import Network, train_model


def test_an_uncompressed_model_with_a_changed_entry_is_rejected():
    network, model = Network(replays=False), train_model(0)
    network.server.record_refusal("a", Refusal.UNREADABLE)
    assert torch.equal(network.get(model, 0)["w"], model["w"])
    sent = network.messages["a"]
    assert sent.is_uncompressed

    model["w"][3, 4] += 1.0
    request = replace(REQUEST_TEMPLATE, request_id=(0, 1))
    with pytest.raises(WireError, match="the message is corrupted"):
        apply_broadcast(None, request, sent, model, {})
