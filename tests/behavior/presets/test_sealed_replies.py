"""The downlink is more precise for a client whose last reply held no update."""

import numpy as np
import pytest

from tests.support.list_apps import APIS, ListApp

INITIAL = np.float32(np.random.default_rng(0).normal(size=(70, 60)))
#: The reply of a client, from the weights that it has received and trained.
REPLIES = {
    "nothing": lambda received, trained: [],
    "token": lambda received, trained: [received, np.frombuffer(trained, np.uint8)],
    "update": lambda received, trained: [trained],
}


def run(api, forms, **settings):
    """Return each round's NMSE of the downlink, and the ledger's reasons.

    The weights return through a store, and round ``i + 1`` replies in ``forms[i]``.
    """
    sent, received, store = {}, {}, {}

    def train(model, client, round_):
        (received[round_],) = model
        step = np.random.default_rng(round_).normal(0.0, 0.01, INITIAL.shape)
        store[round_] = model[0] + np.float32(step)
        return REPLIES[forms[round_ - 1]](model[0], store[round_])

    def aggregate(model, replies, round_):
        sent[round_ + 1] = store[round_]
        return [store[round_]]

    outcome = ListApp([INITIAL], train, aggregate, len(forms), 2).run(api, settings)
    errors = [
        np.sum((received[r] - sent[r]) ** 2) / np.sum((received[r - 1] - sent[r]) ** 2)
        for r in received.keys() & sent.keys()
    ]
    return errors, outcome.list_reasons("down")["0"]


@pytest.mark.parametrize("api", APIS)
@pytest.mark.parametrize("form", ["nothing", "token"])
def test_weights_that_return_in_another_way_get_the_limit(api, form):
    errors, reasons = run(api, [form] * 3)
    assert "reshaped-replies" in reasons
    assert max(errors) <= 0.01


@pytest.mark.parametrize("api", APIS)
@pytest.mark.parametrize("last", ["update", "nothing"])
def test_the_last_reply_decides_also_after_a_resume(api, last, tmp_path):
    path, forms = tmp_path / "run.ckpt", [last, "update"]
    run(api, forms[:1], checkpoint=path)
    _, reasons = run(api, forms, resume=path)
    assert ("reshaped-replies" in reasons) == (last == "nothing")
