"""Apps that work with plain Flower train as well with the default compression."""

import re

import numpy as np
import pytest
from flwr.app import Array, ConfigRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.clients import CompressionMod
from fl_lowrank.strategies import Compressed, CompressedGrid
from fl_lowrank.tools.testing import LoopbackGrid
from tests.support.small_runs import Arrays, app_of, logged, record_of, train

SIZE = 600
OPTIMA = np.random.default_rng(0).normal(size=(4, SIZE))
ZEROS = np.zeros(SIZE)


def fit(app: ClientApp, num_rounds: int, **settings: object) -> np.ndarray:
    strategy = Compressed(FedAvg(fraction_evaluate=0.0), seed=0, **settings)
    result = train(strategy, app, arrays=record_of(w=ZEROS), num_rounds=num_rounds)
    return result.arrays["w"].numpy()


def relative_error(found: np.ndarray, expected: np.ndarray) -> float:
    return float(np.linalg.norm(found - expected) / np.linalg.norm(expected))


def test_client_may_overwrite_the_data_of_received_arrays() -> None:
    app = ClientApp(mods=[CompressionMod()])

    @app.train()
    def halve_distance(message: Message, context: Context) -> Message:
        array = message.content["arrays"]["w"]
        array.data = Array((array.numpy() + OPTIMA[0]) / 2).data
        message.content["metrics"] = MetricRecord({"num-examples": 1})
        return Message(message.content, reply_to=message)

    assert relative_error(fit(app, 4), OPTIMA[0] * 15 / 16) < 0.02


def test_loop_may_overwrite_its_model_before_replies_arrive() -> None:
    app = app_of(lambda arrays, _: {"w": arrays["w"] + OPTIMA[0]})
    grid = CompressedGrid(LoopbackGrid(app, 1), downlink=None)
    model = record_of(w=ZEROS)
    (node,) = grid.get_node_ids()
    ids = grid.push_messages([Message(RecordDict({"arrays": model}), node, "train")])
    model["w"].data = Array(ZEROS + 100.0).data
    (reply,) = grid.pull_messages(ids)
    assert relative_error(reply.content["arrays"]["w"].numpy(), OPTIMA[0]) < 0.02


def test_site_with_nearly_all_data_is_not_rejected() -> None:
    def step(arrays: Arrays, partition: int) -> Arrays:
        rate = 0.5 if partition == 0 else 1e-5
        return {"w": arrays["w"] + rate * (OPTIMA[partition] - arrays["w"])}

    app = app_of(step, n=lambda partition: 10**6 if partition == 0 else 20)
    assert relative_error(fit(app, 3), OPTIMA[0] * 7 / 8) < 0.02


@pytest.mark.parametrize("wraps_grid", [False, True])
def test_site_with_new_data_for_a_converged_model_is_not_rejected(
    wraps_grid: bool,
) -> None:
    def step(arrays: Arrays, partition: int) -> Arrays:
        rate = 1.0 if partition == 1 else 1e-7
        return {"w": arrays["w"] + rate * (OPTIMA[1] - arrays["w"])}

    strategy, grid = FedAvg(fraction_evaluate=0.0), LoopbackGrid(app_of(step), 4)
    if wraps_grid:
        grid = CompressedGrid(grid)
    else:
        strategy = Compressed(strategy, seed=0)
    result = train(strategy, grid=grid, arrays=record_of(w=OPTIMA[0]), num_rounds=1)
    expected = 0.75 * OPTIMA[0] + 0.25 * OPTIMA[1]
    assert relative_error(result.arrays["w"].numpy(), expected) < 0.02


def test_log_names_the_arrays_that_the_downlink_does_not_compress() -> None:
    """In split learning, messages with a model alternate with those with gradients."""
    random = np.random.default_rng(2)
    covariance = np.cov(random.normal(size=(80, 200))).astype(np.float32)
    grid = CompressedGrid(LoopbackGrid(app_of(lambda arrays, _: arrays), 1))
    (node,) = grid.get_node_ids()
    with logged() as lines:
        for number in range(1, 4):
            gradient = random.normal(size=(80, 90)).astype(np.float32)
            for arrays in (record_of(cut=gradient), record_of(cov=number * covariance)):
                content = RecordDict({"arrays": arrays, "config": ConfigRecord()})
                grid.send_and_receive([Message(content, node, "train")])
    (table,) = lines
    assert re.search(r"downlink +'cov' .* lossless update +symmetric", table)
    rows = [row for row in grid.ledger.arrays() if row["direction"] == "down"]
    assert {row["array"] for row in rows if row["mode"] == "compressed"} == {"cut"}
