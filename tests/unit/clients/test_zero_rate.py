"""A round with the learning rate 0 leaves a client's state as it was."""

import torch

from fl_lowrank.clients.storage.default import load_from_context
from tests.support.mod_requests import Client, reply_in


def test_the_warm_start_of_powersgd_survives():
    client, codec = Client(), "*: powersgd(rank=1)"
    first = reply_in(client.serve(codec=codec))
    before = load_from_context(client.context).state
    assert before
    second = {"request_id": (1, 2), "applied": first.update_id, "zero_step": True}
    reply_in(client.serve(codec=codec, seed=6, **second))
    after = load_from_context(client.context).state
    torch.testing.assert_close(after, before, rtol=0, atol=0)
