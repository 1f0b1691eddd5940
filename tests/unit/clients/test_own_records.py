"""An app sees only its own records in ``context.state``."""

import numpy as np
import pytest
import torch
from flwr.app import ConfigRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.clients import CompressionMod, ConsensusMod
from fl_lowrank.clients.run_log import mark_logged
from fl_lowrank.clients.storage.default import hide_own_records
from fl_lowrank.strategies import Compressed
from fl_lowrank.tools.testing import LoopbackGrid
from tests.support.small_runs import logged, record_of

INITIAL = record_of(w=np.zeros(5000, "f4"))
UPDATE = np.random.default_rng(0).normal(size=5000).astype("f4")


def run(mods, seen, uplink="topk(fraction=0.1)"):
    """Train one client, and send it a query; return the model."""
    app = ClientApp(mods=mods)

    @app.train()
    @app.evaluate()
    @app.query()
    def answer(message, context):
        seen.append(list(context.state))
        context.state["own"] = ConfigRecord()
        content = RecordDict({"metrics": MetricRecord({"num-examples": 1})})
        if message.metadata.message_type == "train":
            content["arrays"] = record_of(
                w=message.content["arrays"]["w"].numpy() + UPDATE
            )
        return Message(content, reply_to=message)

    grid = LoopbackGrid(app, 1, raise_errors=True)
    inner = FedAvg(min_train_nodes=1, min_evaluate_nodes=1, min_available_nodes=1)
    result = Compressed(inner, uplink, seed=0).start(grid, INITIAL, 3)
    (node,) = grid.get_node_ids()
    grid.send_and_receive([Message(RecordDict(), node, "query")])
    return result.arrays


@pytest.mark.parametrize(
    "mods",
    [
        [CompressionMod()],
        [ConsensusMod(), CompressionMod()],
        [CompressionMod(), ConsensusMod()],
    ],
    ids=["alone", "after another of our mods", "before it"],
)
def test_no_message_shows_our_records_and_the_residual_is_kept(mods):
    seen = []
    with logged() as warnings:
        model = run(mods, seen)
    assert seen == [[]] + [["own"]] * 6
    assert not warnings
    # Without a residual, the same tenth of the entries would be sent in every round.
    assert np.mean(abs(model["w"].numpy()) > 1.0) > 0.2


def test_no_function_of_the_app_sees_our_records():
    seen = {"gradient": set(), "initial": set()}

    def compute_gradient(arrays, message, context):
        seen["gradient"].add(tuple(context.state))
        return {name: torch.as_tensor(x) * 2.0 for name, x in arrays.items()}

    def load_initial(context):
        seen["initial"].add(tuple(context.state))
        return INITIAL

    mod = CompressionMod(gradient=compute_gradient, initial_arrays=load_initial)
    run([mod], [], "md_weighted_greedy(fraction=0.3, limit=1.0, steps=2)")
    assert all(keys and keys <= {(), ("own",)} for keys in seen.values())


def test_a_deployed_client_logs_once_also_within_the_app(monkeypatch):
    monkeypatch.setattr("fl_lowrank.clients.run_log.is_deployed", lambda: True)
    context, is_new = Context(1, 1, {}, RecordDict(), {}), []
    for text in "a", "b", "a", "b":
        with hide_own_records(context):
            is_new.append(mark_logged(context, text))
            assert not context.state
    assert is_new == [True, True, False, False]
