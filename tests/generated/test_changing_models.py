"""Generated federations whose models change their layouts and differ between clients.

Each client must receive its own model closely, at a fraction of its size, and the error
of the downlink must not reach the replies that the server sees.
"""

from __future__ import annotations

import numpy as np
import pytest
from flwr.app import Array, ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from hypothesis import HealthCheck, Phase, given, settings
from hypothesis import strategies as st

from fl_lowrank.clients import CompressionMod
from fl_lowrank.strategies import CompressedGrid
from fl_lowrank.tools.testing import LoopbackGrid

NUM_CLIENTS = 4
#: How the layout changes, which clients get arrays of their own, and who is absent.
ROUNDS = st.tuples(
    st.sampled_from(["none", "none", "reverse", "drop", "add", "reshape"]),
    st.sampled_from(["nobody", "nobody", "head", "all", "first", "submodel"]),
    st.sets(st.integers(1, NUM_CLIENTS - 1), max_size=2),
)


def change_layout(arrays, change, rng):
    new = rng.normal(size=(rng.integers(60, 90), 80)).astype(np.float32)
    return {
        "reverse": arrays[::-1],
        "drop": arrays[1:] if len(arrays) > 2 else arrays,
        "add": [*arrays, new],
        "reshape": [*arrays[:-1], new],
    }.get(change, arrays)


def select_model(arrays, own, client):
    factor = np.float32(1.1 + client / 10)
    arrays = {
        "head": [*arrays[:-1], factor * arrays[-1]],
        "all": [factor * x for x in arrays],
        "first": [x if client else factor * x for x in arrays],
        "submodel": [x[: len(x) - 2 * client] for x in arrays],
    }.get(own, arrays)
    counts = {"counts": np.arange(5) + client * (own != "nobody")}
    return {f"a{i}": x for i, x in enumerate(arrays)} | counts


def to_record(model):
    return ArrayRecord({name: Array(x) for name, x in model.items()})


def compute_step(x):
    return 0.01 * np.sin(np.arange(x.size, dtype=np.float32)).reshape(x.shape)


def check_federation(rounds):
    app, received = ClientApp(mods=[CompressionMod()]), {}

    @app.train()
    @app.evaluate()
    def answer(message, context):
        model = {name: x.numpy() for name, x in message.content["arrays"].items()}
        received[context.node_id] = model
        content = RecordDict({"metrics": MetricRecord({"num-examples": 1})})
        if message.metadata.message_type == "train":
            steps = {n: x + compute_step(x) for n, x in model.items() if n != "counts"}
            content["arrays"] = to_record(model | steps)
        return Message(content, reply_to=message)

    inner = LoopbackGrid(app, NUM_CLIENTS, raise_errors=True)
    grid, rng = (
        CompressedGrid(inner, "identity()", downlink=True),
        np.random.default_rng(0),
    )
    arrays = [rng.normal(size=(rows, 80)).astype(np.float32) for rows in (100, 70, 60)]
    for number, (change, own, absent) in enumerate(rounds, 1):
        arrays = [x + 0.5 * compute_step(x) for x in change_layout(arrays, change, rng)]
        models = {
            node: select_model(arrays, own, client)
            for client, node in enumerate(inner.node_ids)
            if client not in absent
        }
        config, sizes = ConfigRecord({"server-round": number}), []
        for purpose in "evaluate", "train":
            before = grid.ledger.bytes_of(direction="down")
            replies = grid.send_and_receive(
                Message(
                    RecordDict({"arrays": to_record(m), "config": config}),
                    node,
                    purpose,
                )
                for node, m in models.items()
            )
            sizes.append(grid.ledger.bytes_of(direction="down") - before)
            for node, model in models.items():
                assert list(received[node]) == list(model)
                assert np.array_equal(received[node]["counts"], model["counts"])
                for name, x in model.items():
                    assert np.sum((received[node][name] - x) ** 2) < 0.02 * np.sum(x**2)
        assert len(replies) == len(models)
        for reply in replies:
            for name, x in models[reply.metadata.src_node_id].items():
                expected = x if name == "counts" else x + compute_step(x)
                found = reply.content["arrays"][name].numpy()
                np.testing.assert_allclose(found, expected, atol=1e-5)
        dense = sum(x.nbytes for model in models.values() for x in model.values())
        assert sizes[0] < 0.45 * dense
        assert sizes[1] < 0.05 * dense  # at most a delta that is not stored


@pytest.mark.parametrize("count", [8, pytest.param(60, marks=pytest.mark.slow)])
def test_each_client_receives_its_model_at_a_fraction_of_its_size(count):
    options = {"deadline": None, "database": None, "derandomize": True}
    options["phases"] = [Phase.generate]  # a federation is too slow to shrink
    limit = settings(
        max_examples=count, suppress_health_check=list(HealthCheck), **options
    )
    limit(given(st.lists(ROUNDS, min_size=3, max_size=6))(check_federation))()
