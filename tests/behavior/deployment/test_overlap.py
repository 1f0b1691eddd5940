"""In a deployment, the next round's training is sent before evaluations return.

This pipelining saves one round trip per round, and does not change the results.
"""

from collections.abc import Callable
from typing import Any

import pytest
from flwr.app import Message, MetricRecord
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAdam, FedAvg, Krum, Result, Strategy

from fl_lowrank.clients import CompressionMod
from fl_lowrank.strategies import Compressed
from fl_lowrank.tools.testing import Fault, LoopbackGrid, ScriptedFaults
from tests.support.http_network import NUM_NODES, Network
from tests.support.small_runs import (
    Overriding,
    quadratic_app,
    train,
)

SECONDS = 7.0


def delay_replies(grid: Network) -> Network:
    """Make each client take `SECONDS` to reply to a message."""

    def delay(message: Message) -> None:
        grid.answers[message.metadata.dst_node_id] = grid.now + SECONDS

    grid.network.on_request = delay
    return grid


def observable_results(strategy: Compressed, result: Result) -> list[object]:
    """Return the ledger, the evaluation metrics and the model, without timings."""
    rows = [
        {k: v for k, v in row.items() if "seconds" not in k}
        for row in strategy.ledger.rounds()
    ]
    tables = (result.evaluate_metrics_clientapp, result.evaluate_metrics_serverapp)
    return [rows, *tables, [a.data for a in result.arrays.values()]]


@pytest.mark.parametrize(
    ("inner", "settings"),
    [
        pytest.param(FedAvg, {"downlink": "*: natural()"}, id="FedAvg"),
        (lambda: FedAvg(fraction_train=0.7, fraction_evaluate=0.4), {}),
        (FedAdam, {"feedback": "ef21", "uplink": "*: topk(fraction=0.3)"}),
        (Krum, {}),
        (FedAvg, {"uplink": None}),
    ],
)
def test_pipelining_does_not_change_the_results(
    inner: Callable[[], Strategy],
    settings: dict[str, Any],
    deployed: Callable[..., Network],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    seen = []
    grids = [LoopbackGrid(quadratic_app(), NUM_NODES), deployed(monkeypatch)]
    for grid in grids:
        strategy = Compressed(inner(), seed=0, **settings)
        result = train(
            strategy,
            grid=grid,
            num_rounds=3,
            evaluate_fn=lambda n, arrays: MetricRecord(
                {"x": float(arrays["w"].numpy()[0])}
            ),
        )
        assert list(result.evaluate_metrics_clientapp) == [1, 2, 3]
        seen.append(observable_results(strategy, result))
    assert seen[0] == seen[1]


def test_the_result_counts_the_bytes_of_overlapped_evaluations(
    deployed: Callable[..., Network], monkeypatch: pytest.MonkeyPatch
) -> None:
    strategy = Compressed(FedAvg(), seed=0)
    result = train(strategy, grid=delay_replies(deployed(monkeypatch)), num_rounds=4)
    for round_ in 1, 2, 3, 4:
        row = strategy.ledger.round(round_)
        assert {key: result.train_metrics_clientapp[round_][key] for key in row} == row


def test_a_round_takes_one_round_trip(
    deployed: Callable[..., Network], monkeypatch: pytest.MonkeyPatch
) -> None:
    grid = delay_replies(deployed(monkeypatch))
    train(Compressed(FedAvg(), seed=0), grid=grid, num_rounds=4)
    # Registration and the first evaluation, which tests for support, are not pipelined.
    assert 7 * SECONDS <= grid.now < 8 * SECONDS


@pytest.mark.parametrize(
    "lost", [pytest.param((3, 0), id="first lost message"), (4, 0), (5, 0), (6, 0)]
)
def test_a_lost_reply_does_not_affect_other_messages(
    lost: tuple[int, int],
    deployed: Callable[..., Network],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The lost reply is either an evaluation or the training queued behind it."""
    grid = delay_replies(deployed(monkeypatch))
    grid.network.faults = ScriptedFaults({lost: Fault(reply=())})
    strategy = Compressed(FedAvg(), downlink="*: natural()", seed=0)
    result = train(strategy, grid=grid, num_rounds=4, timeout=3600.0)
    trained = [row["num_replies"] for row in strategy.ledger.rounds()]
    assert sum(trained) >= 4 * NUM_NODES - 1
    assert list(result.evaluate_metrics_clientapp) == [1, 2, 3, 4]
    assert grid.now < 200.0


def test_an_app_without_evaluation_trains_in_every_round(
    deployed: Callable[..., Network], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The clients do not store the model from a failed evaluation."""
    app = ClientApp(mods=[CompressionMod()])
    quadratic = quadratic_app([])
    app.train()(lambda message, context: quadratic(message, context))
    grid = deployed(monkeypatch)
    grid.network.client_app = app
    strategy = Compressed(FedAvg(), downlink="*: natural()", seed=0)
    train(strategy, grid=grid, num_rounds=4)
    assert [r["num_replies"] for r in strategy.ledger.rounds()] == [NUM_NODES] * 4


def test_a_client_that_has_lost_its_reference_model_misses_no_round(
    deployed: Callable[..., Network], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The client gets a full model, as it would after messages arrived out of order."""
    grid = delay_replies(deployed(monkeypatch))

    def forget(server_round: int, arrays: object) -> None:
        if server_round == 3:  # during its evaluation
            grid.network.forget(grid.network.node_ids[1])

    strategy = Compressed(FedAvg(), downlink="*: natural()", seed=0)
    train(strategy, grid=grid, num_rounds=7, evaluate_fn=forget)
    trained = [row["num_replies"] for row in strategy.ledger.rounds()]
    assert trained == [3] * 7


def aggregate_metrics(contents: list[Any], key: str) -> MetricRecord:
    return MetricRecord({"mean": 1.0})


@pytest.mark.parametrize(
    ("inner", "options"),
    [
        pytest.param(
            FedAvg, {"should_stop": lambda number, result: False}, id="should_stop"
        ),
        (Overriding, {}),
        (lambda: FedAvg(evaluate_metrics_aggr_fn=aggregate_metrics), {}),
    ],
)
def test_evaluation_is_not_deferred_if_user_code_reads_it(
    inner: Callable[[], Strategy],
    options: dict[str, Any],
    deployed: Callable[..., Network],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    grid = delay_replies(deployed(monkeypatch))
    train(Compressed(inner(), seed=0), grid=grid, num_rounds=4, **options)
    assert grid.now >= 9 * SECONDS
