"""A function of the Context gives single nodes of a simulation their limits."""

from itertools import count

import pytest
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.errors import ProtocolError
from fl_lowrank.limits import DOWNLOAD_KEY, UPLOAD_KEY
from fl_lowrank.strategies import Compressed
from fl_lowrank.strategies.nodes.simulated import MAX_ASKED_NODES
from fl_lowrank.tools.testing import LoopbackGrid
from tests.support.limited_fleet import FRONT_ENDS, LIMIT, Fleet, to_record


def limit_site(site, size="2kB"):
    return lambda context: size if context.node_config["partition-id"] == site else None


def read_limits(ledger):
    rows = ledger.usage()
    return {x["client"]: (x["upload_limit"], x["download_limit"]) for x in rows}


@pytest.mark.parametrize("front_end", FRONT_ENDS)
def test_a_function_limits_one_node_as_its_node_config_does(front_end):
    fleet = Fleet({}, upload_limit=limit_site(2), download_limit=limit_site(2))
    assert read_limits(fleet.run(2, front_end, evaluates=False)) == {
        "partition-0": (0, 0),
        "partition-1": (0, 0),
        "partition-2": (LIMIT, LIMIT),
    }
    assert 0 < max(fleet.sum_rounds("up").values()) <= LIMIT
    assert max(size for _, size in fleet.sizes["up", 0]) > LIMIT


def test_the_smaller_limit_wins():
    config = {UPLOAD_KEY: 1500, DOWNLOAD_KEY: 3000}
    fleet = Fleet(config, upload_limit=limit_site(2), download_limit=limit_site(2))
    assert read_limits(fleet.run(1, evaluates=False))["partition-2"] == (1500, LIMIT)


@pytest.mark.parametrize(
    ("result", "text"),
    [
        pytest.param(lambda: "much", "result of upload_limit: expected", id="no size"),
        pytest.param(lambda: {}["site"], "has raised KeyError('site')", id="raises"),
    ],
)
def test_a_failing_function_keeps_its_node_out(result, text):
    def limit(context):
        return result() if context.node_config["partition-id"] == 2 else None

    fleet = Fleet({}, upload_limit=limit)
    fleet.run(2, evaluates=False)
    assert fleet.list_trainers(2) == [0, 1]
    assert not fleet.sizes["down", 2]
    assert fleet.get_usage()["status"] == "excluded"
    assert text in fleet.get_usage()["reason"]


@pytest.mark.parametrize("front_end", FRONT_ENDS)
def test_a_function_that_varies_ends_the_run(front_end):
    sizes = count(LIMIT)
    fleet = Fleet({}, upload_limit=lambda _: next(sizes))
    with pytest.raises(ProtocolError, match="must always return the same size"):
        fleet.run(6, front_end, evaluates=False)


@pytest.mark.parametrize("front_end", ["Compressed", "CompressedGrid"])
def test_limits_that_change_now_and_then_end_no_run(front_end):
    fleet = Fleet({}, upload_limit=lambda _: LIMIT + len(fleet.models) // 2)
    fleet.run(7, front_end, evaluates=False)
    assert [r for r in range(1, 8) if fleet.list_trainers(r)] == [1, 3, 5, 7]


def test_a_large_simulation_knows_the_limit_from_the_first_round():
    """Site 1 is none of the nodes that would otherwise register for all."""
    fleet = Fleet({}, download_limit=limit_site(1))
    grid = LoopbackGrid(fleet.build_app(), MAX_ASKED_NODES + 1)

    class FirstTwo(FedAvg):
        def configure_train(self, *args):
            messages = super().configure_train(*args)
            return [m for m in messages if m.metadata.dst_node_id in grid.node_ids[:2]]

    strategy = Compressed(FirstTwo(fraction_evaluate=0.0))
    strategy.start(grid, to_record(fleet.model), 1)
    assert list(fleet.received["train", 1]) == [1]
    assert read_limits(strategy.ledger)["partition-1"] == (0, LIMIT)
