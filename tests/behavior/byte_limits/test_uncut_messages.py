"""Optimizer moments and decentralized runs fit a node's limits, or leave it out."""

import re
from collections import Counter

import pytest
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.clients import ConsensusMod
from fl_lowrank.errors import ProtocolError
from fl_lowrank.limits import DOWNLOAD_KEY, UPLOAD_KEY
from fl_lowrank.strategies import Compressed, Consensus
from fl_lowrank.tools.testing import LoopbackGrid
from tests.support import decentralised_runs as graph
from tests.support import moments_runs
from tests.support.limited_fleet import count_bytes

KEYS = {"up": UPLOAD_KEY, "down": DOWNLOAD_KEY}


def list_sizes(grid, direction):
    """Return the bytes of the last node's messages with arrays."""
    own = (m for m in grid.messages if m.node_id == grid.node_ids[-1])
    return [m.array_bytes for m in own if m.direction == direction and m.array_bytes]


def read_refusal(caplog, words):
    """Return the server's only refusal, and the limit that it advises."""
    (text,) = (t for t in caplog.messages if t.partition(": ")[2].startswith(words))
    caplog.clear()
    return text, int(re.search(r"smallest sufficient limit is (\d+) bytes", text)[1])


@pytest.mark.parametrize("direction", KEYS)
def test_moments_fit_or_end_the_sampling(direction, caplog):
    def run(limit):
        configs = [{}, {}, {KEYS[direction]: limit}]
        grid = LoopbackGrid(moments_runs.app(), 3, node_configs=configs)
        strategy = Compressed(FedAvg(fraction_evaluate=0.0), moments=True, seed=0)
        moments_runs.run(strategy, grid=grid)
        first_model = direction == "down"
        assert max(list_sizes(grid, direction)[first_model:], default=0) <= limit
        return len(list_sizes(grid, "up"))

    assert run(400) <= 1
    text, sufficient = read_refusal(caplog, "partition-2 is no longer sampled")
    assert "moments=True" in text
    assert run(sufficient) == 4


def run_graph(configs, strategy=None):
    """Return the strategy, and the last node's largest round in each direction."""
    spent = Counter()

    def measure(message, context, call_next):
        config = message.content.config_records.get("config", {})
        size = count_bytes(message)
        reply = call_next(message, context)
        if context.node_config["partition-id"] == graph.NUM_NODES - 1:
            spent["down", config.get("server-round")] += size
            spent["up", config.get("server-round")] += count_bytes(reply)
        return reply

    app = graph.App(mods=[measure, ConsensusMod()])
    grid = LoopbackGrid(app.app, graph.NUM_NODES, node_configs=configs)
    strategy = strategy or Consensus(graph.MIXING, evaluate_every=2)
    graph.train(strategy, app, 4, grid)
    largest = {d: max(n for key, n in spent.items() if key[0] == d) for d in KEYS}
    return strategy, largest


@pytest.mark.parametrize("direction", KEYS)
def test_a_decentralized_run_fits_or_goes_on_without_the_node(direction, caplog):
    others = [{}] * (graph.NUM_NODES - 1)
    strategy, largest = run_graph([*others, {KEYS[direction]: 250}])
    assert largest == {"up": 0, "down": 0}
    assert sorted(strategy.evaluation.models) == [0, 1, 2]
    text, sufficient = read_refusal(caplog, "partition-3 takes no further part")
    assert f"{direction}load limit of 250 bytes" in text
    assert "decentralized run" in text

    strategy, largest = run_graph([*others, {KEYS[direction]: sufficient}])
    assert 250 < largest[direction] <= sufficient
    free, _ = run_graph([*others, {}])
    assert (graph.models(strategy) == graph.models(free)).all()


@pytest.mark.parametrize(
    ("configs", "reason"),
    [
        ([{UPLOAD_KEY: 250}] * graph.NUM_NODES, "upload limit of 250"),
        ([{}, {}, {}, {UPLOAD_KEY: "20,000"}], "invalid node config"),
    ],
)
def test_a_decentralized_run_does_not_wait_for_excluded_nodes(configs, reason):
    with pytest.raises(ProtocolError, match=f"cannot take part.*{reason}"):
        run_graph(configs)
