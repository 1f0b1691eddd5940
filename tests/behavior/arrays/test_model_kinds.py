"""Unusual models and situations in which compression could silently go wrong."""

import copy
import pickle
from collections.abc import Callable

import numpy as np
import pytest
from flwr.app import (
    Array,
    ArrayRecord,
    ConfigRecord,
)
from flwr.clientapp.mod import message_size_mod
from flwr.serverapp.strategy import (
    DifferentialPrivacyServerSideFixedClipping,
    FedAvg,
    FedMedian,
    Strategy,
)

from fl_lowrank.clients import CompressionMod
from fl_lowrank.clients.storage import default
from fl_lowrank.errors import SettingError
from fl_lowrank.research import topology
from fl_lowrank.research.mixing.weights import metropolis
from fl_lowrank.strategies import Compressed, Consensus
from fl_lowrank.tools.testing import LoopbackGrid
from tests.support.small_runs import (
    LR,
    NUM_NODES,
    Arrays,
    Overriding,
    app_of,
    initial_arrays,
    logged,
    quadratic_app,
    record_of,
    train,
)


def test_a_zero_learning_rate_changes_neither_model_nor_residuals() -> None:
    """Schedules often start or end at zero."""
    learning_rates, models = [LR, LR, LR, 0.0, LR], []

    class Annealed(FedAvg):
        def configure_train(self, server_round, arrays, config, grid):
            models.append(arrays["w"].numpy())
            config["lr"] = learning_rates[server_round - 1]
            return super().configure_train(server_round, arrays, config, grid)

    grid = LoopbackGrid(quadratic_app(), 4)
    residuals = []

    def record_residuals(server_round: int, arrays: ArrayRecord) -> None:
        found = [
            default.load_from_context(grid.contexts[node]) for node in grid.node_ids
        ]
        residuals.append([m.tensors["w"].numpy() for m in found if m is not None])

    strategy = Compressed(Annealed(), "*: topk(fraction=0.1)", seed=0)
    train(strategy, grid=grid, num_rounds=5, evaluate_fn=record_residuals)
    assert models[4].tolist() == models[3].tolist() != models[2].tolist()
    np.testing.assert_array_equal(residuals[4], residuals[3])


def test_counters_never_exclude_a_client() -> None:
    def step(arrays: Arrays, partition: int) -> Arrays:
        batches = 100_000 if partition == 0 else 1
        return {
            "w": arrays["w"] + 1 + partition,
            "batches": arrays["batches"] + batches,
        }

    strategy = Compressed(FedAvg(), "identity()", seed=0)
    arrays = record_of(w=np.zeros(9, np.float32), batches=np.array(0))
    result = train(strategy, app_of(step), arrays=arrays, num_rounds=3)
    assert [row["dropped"] for row in strategy.ledger.rounds()] == [0, 0, 0]
    np.testing.assert_allclose(result.arrays["w"].numpy(), 3 * 2.5)


@pytest.mark.parametrize("inner", [FedAvg, Overriding])
def test_means_of_integer_arrays_keep_their_fraction(
    inner: type[FedAvg],
) -> None:
    def step(arrays: Arrays, partition: int) -> Arrays:
        counts = np.array([partition, 7])
        return {"w": arrays["w"] + 0.25, "counts": counts, "new": counts}

    arrays = record_of(w=np.array([0, 0, 0]), counts=np.zeros(2))
    strategy = Compressed(inner(fraction_evaluate=0.0), seed=0)
    result = train(strategy, app_of(step), arrays=arrays, num_rounds=3)
    found = {n: a.numpy().round(9).tolist() for n, a in result.arrays.items()}
    assert found == {"w": [0.75] * 3, "counts": [1.5, 7.0], "new": [1.5, 7.0]}


@pytest.mark.parametrize("downlink", [None, "ecsq(nmse=0.1)"])
@pytest.mark.parametrize("exact", [(), ("mask", "limits")])
def test_constant_and_exact_arrays_may_hold_nan_and_infinity(
    downlink: str | None, exact: tuple[str, ...]
) -> None:
    mask = np.triu(np.full((4, 4), -np.inf, np.float32), 1)
    limits = np.array([np.inf, -np.inf, np.nan])

    def step(arrays: Arrays, partition: int) -> Arrays:
        return arrays | {"w": arrays["w"] + 1}

    arrays = record_of(w=np.zeros((40, 40), np.float32), mask=mask, limits=limits)
    strategy = Compressed(
        FedAvg(), "identity()", exact=exact, downlink=downlink, seed=0
    )
    result = train(strategy, app_of(step), arrays=arrays, num_rounds=3)
    np.testing.assert_array_equal(result.arrays["mask"].numpy(), mask)
    np.testing.assert_array_equal(result.arrays["limits"].numpy(), limits)
    np.testing.assert_allclose(result.arrays["w"].numpy(), 3.0, rtol=1e-5)


@pytest.mark.parametrize("downlink", [None, "ecsq(nmse=0.01)"])
def test_complex_weights_are_trained(downlink: str | None) -> None:
    target = np.exp(1j * np.arange(600)).astype(np.complex64).reshape(20, 30)

    def step(arrays: Arrays, partition: int) -> Arrays:
        return {"w": arrays["w"] + np.float32(0.3) * (target - arrays["w"])}

    inner = FedAvg(fraction_evaluate=0.0)
    strategy = Compressed(inner, "topk(fraction=0.5)", downlink=downlink, seed=0)
    arrays = record_of(w=np.zeros((20, 30), np.complex64))
    result = train(strategy, app_of(step), arrays=arrays, num_rounds=20)
    assert result.arrays["w"].dtype == "complex64"
    assert np.abs(result.arrays["w"].numpy() - target).max() < 0.05


def test_frozen_integers_are_sent_once() -> None:
    """An example is the quantized base model under an adapter."""
    base = np.random.default_rng(0).integers(-127, 128, 50_000).astype(np.int8)

    def step(arrays: Arrays, partition: int) -> Arrays:
        return arrays | {
            "adapter": arrays["adapter"] + np.arange(-250, 250, dtype=np.float32)
        }

    strategy = Compressed(FedAvg(), downlink="ecsq(nmse=0.2)", seed=0)
    adapter = np.zeros(500, np.float32)
    arrays = record_of(base=base, adapter=adapter)
    result = train(strategy, app_of(step), arrays=arrays, num_rounds=3)
    last = strategy.ledger.rounds()[-1]
    assert max(last["bytes_up"], last["bytes_down"]) < 4 * adapter.nbytes
    assert result.arrays["base"].numpy().tobytes() == base.tobytes()


def test_evaluations_do_not_return_the_model() -> None:
    strategy = Compressed(FedAvg(), seed=0)
    arrays = record_of(w=np.ones(10_000, np.float32))
    train(strategy, app_of(lambda arrays, partition: arrays), arrays=arrays)
    assert strategy.ledger.rounds()[-1]["bytes_up_evaluate"] == 0


def test_a_strategy_that_reads_evaluated_arrays_gets_them() -> None:
    seen: list[np.ndarray] = []

    class Reading(FedAvg):
        def aggregate_evaluate(self, server_round, replies):
            replies = list(replies)
            seen.extend(r.content["arrays"]["w"].numpy() for r in replies)
            return super().aggregate_evaluate(server_round, replies)

    strategy = Compressed(Reading(), "identity()", seed=0)
    arrays = record_of(w=np.ones(10_000, np.float32))
    train(strategy, app_of(lambda a, partition: a), arrays=arrays, num_rounds=1)
    assert [x.tolist() for x in seen] == [[1.0] * 10_000] * 4
    assert strategy.ledger.rounds()[-1]["bytes_up_evaluate"] < 4 * 300


@pytest.mark.parametrize("num_failing", [0, 3, 7])
def test_dp_noise_is_scaled_by_the_number_of_successful_replies(
    num_failing: int,
) -> None:
    def step(arrays: Arrays, partition: int) -> Arrays:
        if partition < num_failing:
            raise RuntimeError("out of memory")
        return {"w": arrays["w"] + np.float32(1e-6)}

    inner = FedAvg(fraction_evaluate=0.0, min_available_nodes=8)
    private = DifferentialPrivacyServerSideFixedClipping(inner, 1.0, 1.0, 8)
    strategy = Compressed(private, "*: identity()", "plain", seed=0)
    np.random.seed(0)  # noqa: NPY002  # Flower's DP noise uses this generator
    arrays = record_of(w=np.zeros(20_000, np.float32))
    grid = LoopbackGrid(app_of(step), 8)
    result = train(strategy, grid=grid, arrays=arrays, num_rounds=1)
    found = float(result.arrays["w"].numpy().std())
    assert found == pytest.approx(1.0 / (8 - num_failing), rel=0.03)
    assert private.num_sampled_clients == 8


def test_flowers_mods_may_wrap_compression_mod() -> None:
    """A client without its state recovers, although an outer mod reads its reply."""
    grid = LoopbackGrid(quadratic_app([message_size_mod, CompressionMod()]), 4)

    def restart(server_round: int, arrays: ArrayRecord) -> None:
        if server_round == 2:
            grid.forget(grid.node_ids[1])

    strategy = Compressed(FedAvg(), downlink="ecsq(nmse=0.1)", seed=0)
    train(strategy, grid=grid, num_rounds=5, evaluate_fn=restart)
    answered = [e.round for e in strategy.ledger.entries if e.client == "partition-1"]
    assert {4, 5} <= set(answered)


def test_a_trained_strategy_can_be_copied() -> None:
    strategy = Compressed(FedAvg(), feedback="ef21", seed=0)
    train(strategy, num_rounds=1)
    for other in (copy.deepcopy(strategy), pickle.loads(pickle.dumps(strategy))):
        assert other.ledger.rounds() == strategy.ledger.rounds()
        train(other, num_rounds=1)


def test_the_log_counts_all_replies(caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level("INFO", "flwr"):
        train(Compressed(FedAvg(), seed=0), num_rounds=1)
    assert "aggregate_train: Received 4 results and 0 failures" in caplog.text
    assert "Final results" in caplog.text


@pytest.mark.parametrize(
    ("array", "reason"),
    [(np.full(3, -np.inf, np.float32), "infinite"), (np.ones(3, "c8"), "complex")],
)
def test_consensus_rejects_infinite_and_complex_arrays_at_the_start(
    array: np.ndarray, reason: str
) -> None:
    arrays = ArrayRecord({**initial_arrays(), "odd": Array(array)})
    strategy = Consensus(metropolis(topology.cycle(4)))
    with logged(), pytest.raises(SettingError, match=f"'odd' holds .*{reason}"):
        train(strategy, arrays=arrays, config=ConfigRecord())


def test_a_positive_bias_keeps_its_residual_when_it_turns_lossless() -> None:
    """After a large relative change, the bias is sent losslessly, like a variance."""
    moves: list[np.ndarray] = []

    def step(arrays: Arrays, partition: int) -> Arrays:
        if len(moves) < 4:
            move = np.array([-0.1, -0.08, -0.05, 0.03], np.float32)
        else:
            move = -0.6 * arrays["bias"]
        moves.append(move)
        return {"bias": arrays["bias"] + move}

    arrays = record_of(bias=np.ones(4, np.float32))
    grid = LoopbackGrid(app_of(step), 1)
    inner = FedAvg(fraction_evaluate=0.0, min_available_nodes=1, min_train_nodes=1)
    strategy = Compressed(inner, "*: topk(k=1)", seed=0)
    result = train(strategy, grid=grid, arrays=arrays, num_rounds=7)
    state = default.load_from_context(grid.contexts[grid.node_ids[0]])
    assert state is not None
    residual = state.tensors["bias"].numpy() * LR  # residuals are in units of the LR
    found = result.arrays["bias"].numpy() - 1.0 + residual
    np.testing.assert_allclose(found, sum(moves), atol=1e-6)


@pytest.mark.parametrize("factor", [1.0, -0.5])
def test_partly_zero_deltas_are_compressed(factor: float) -> None:
    """The zero gradients of pixels that are always black do not indicate pruning."""
    rng = np.random.default_rng(0)
    shape = 400, 250  # too large for the size floor
    target, lit = rng.normal(size=shape), rng.random((shape[0], 1)) < 0.6

    class Adding(FedAvg):
        def configure_train(self, server_round, arrays, config, grid):
            self.last = arrays["w"].numpy()
            return super().configure_train(server_round, arrays, config, grid)

        def aggregate_train(self, server_round, replies):
            mean, metrics = super().aggregate_train(server_round, replies)
            w = self.last + factor * mean["w"].numpy()
            return record_of(w=w, b=mean["b"].numpy()), metrics

    def step(arrays: Arrays, partition: int) -> Arrays:
        client_target = target + np.random.default_rng(partition).normal(
            0, 0.3, target.shape
        )
        change = np.where(lit, 0.3 * (client_target - arrays["w"]), 0.0) / factor
        return {"w": np.float32(change), "b": arrays["b"] + 0.1}

    arrays = record_of(w=np.float32(rng.normal(size=shape)), b=np.ones(10, "f"))
    strategy = Compressed(Adding(fraction_evaluate=0.0), seed=0)
    result = train(strategy, app_of(step), arrays=arrays, num_rounds=14)
    optimum = target + np.mean(
        [np.random.default_rng(i).normal(0, 0.3, target.shape) for i in range(4)], 0
    )
    expected = np.where(lit, optimum, arrays["w"].numpy())
    assert np.abs(result.arrays["w"].numpy() - expected).max() < 0.2
    last = strategy.ledger.rounds()[-1]
    assert 8 * last["bytes_up"] < last["bytes_up_dense"]


@pytest.mark.parametrize(
    "make",
    [
        lambda: Compressed(FedAvg(fraction_evaluate=0.0), seed=0),
        lambda: Compressed(
            FedAvg(fraction_evaluate=0.0), "*: topk(fraction=0.1)", "ef21", seed=0
        ),
        lambda: Compressed(
            FedMedian(fraction_evaluate=0.0), "*: topk(fraction=0.1)", "plain", seed=0
        ),
    ],
)
def test_weights_stay_in_the_range_to_which_clients_clamp_them(
    make: Callable[[], Strategy],
) -> None:
    """Otherwise their square roots could be NaN, although no client's would be."""
    generator = np.random.default_rng(5)
    goals, start = (
        generator.normal(size=(NUM_NODES, 40, 50)),
        generator.random((40, 50)),
    )
    lowest = list[float]()

    def step(arrays: Arrays, partition: int) -> Arrays:
        w = arrays["w"]
        for _ in range(5):
            w = np.maximum(w + 0.01 * (goals[partition] - w), 0.0)
        return {"w": w.astype(np.float32)}

    train(
        make(),
        app_of(step),
        arrays=record_of(w=start.astype(np.float32)),
        num_rounds=5,
        evaluate_fn=lambda _, arrays: lowest.append(arrays["w"].numpy().min()),
    )
    assert min(lowest) == 0.0
