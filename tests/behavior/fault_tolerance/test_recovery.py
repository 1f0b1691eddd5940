"""If clients fail on a compressed model, the server sends it exactly or rolls back."""

import tracemalloc
from collections.abc import Iterable
from pathlib import Path

import numpy as np
import pytest
from flwr.app import ArrayRecord, Message
from flwr.serverapp.strategy import FedAvg, FedMedian, Strategy

from fl_lowrank.clients import CompressionMod
from fl_lowrank.model.shards import SHARD_BYTES_VARIABLE
from fl_lowrank.plan.causes import Cause
from fl_lowrank.strategies import Compressed, CompressedGrid
from fl_lowrank.strategies.messaging.recovery import Recovery
from fl_lowrank.strategies.messaging.recovery_states import Fallback, State
from fl_lowrank.tools.testing import LOST, Fault, LoopbackGrid, ScriptedFaults
from tests.support.small_runs import (
    Arrays,
    app_of,
    initial_arrays,
    logged,
    quadratic_app,
    record_of,
    train,
)

K, D = 3, 12
RNG = np.random.default_rng(4)
MEANS = 2 * RNG.normal(size=(K, D))
FACTORS = 0.25 * RNG.normal(size=(K, D, D)) + 0.7 * np.eye(D)


def points(partition: int, count: int = 300) -> np.ndarray:
    rng = np.random.default_rng(100 + partition)
    k = rng.choice(K, count, p=rng.dirichlet([3.0] * K))
    return MEANS[k] + np.einsum("nij,nj->ni", FACTORS[k], rng.normal(size=(count, D)))


def log_densities(x: np.ndarray, model: Arrays) -> np.ndarray:
    """Return the weighted log densities; raise if a covariance is indefinite."""
    found = []
    for w, mean, covariance in zip(
        *(model[k] for k in ("w", "mu", "cov")), strict=True
    ):
        factor = np.linalg.cholesky(covariance.astype(np.float64))
        z = np.linalg.solve(factor, (x - mean).T)
        found.append(np.log(w) - 0.5 * (z**2).sum(0) - np.log(np.diag(factor)).sum())
    return np.transpose(found)


def expectation_maximisation(model: Arrays, partition: int) -> Arrays:
    x = points(partition)
    logs = log_densities(x, model)
    responsibilities = (
        np.exp(logs - np.logaddexp.reduce(logs, axis=1, keepdims=True)) + 1e-6
    )
    n = responsibilities.sum(0)
    mu = responsibilities.T @ x / n[:, None]
    cov = [
        (responsibilities[:, [k]] * (x - mu[k])).T @ (x - mu[k]) / n[k]
        + 0.05 * np.eye(D)
        for k in range(K)
    ]
    found = {"w": n / n.sum(), "mu": mu, "cov": np.array(cov)}
    return {name: a.astype(np.float32) for name, a in found.items()}


def likelihoods(strategy: Strategy, compressed: bool) -> list[float]:
    """Return the log-likelihood of held-out points after each round."""
    initial = {
        "w": np.full(K, 1 / K, np.float32),
        "mu": (MEANS + 0.8 * RNG.normal(size=(K, D))).astype(np.float32),
        "cov": np.tile(np.eye(D, dtype=np.float32), (K, 1, 1)),
    }
    seen, x = [], points(999, 1000)

    def evaluate(round_: int, arrays: object) -> None:
        model = {name: a.numpy() for name, a in arrays.items()}
        seen.append(float(np.logaddexp.reduce(log_densities(x, model), axis=1).mean()))

    mods = [CompressionMod()] if compressed else []
    grid = LoopbackGrid(app_of(expectation_maximisation, mods), 5)
    train(
        strategy,
        grid=grid,
        arrays=record_of(**initial),
        num_rounds=6,
        evaluate_fn=evaluate,
    )
    return seen


def test_a_gaussian_mixture_trains_like_plain_flower() -> None:
    RNG.bit_generator.state = np.random.default_rng(5).bit_generator.state
    plain = likelihoods(FedAvg(fraction_evaluate=0.0), compressed=False)
    RNG.bit_generator.state = np.random.default_rng(5).bit_generator.state
    with_compression = likelihoods(
        Compressed(FedAvg(fraction_evaluate=0.0), seed=0), compressed=True
    )
    assert plain[-1] > plain[0] + 1
    np.testing.assert_allclose(
        with_compression[1:], plain[1:], atol=0.05 * (plain[-1] - plain[0])
    )


def rotate(arrays: Arrays, partition: int) -> Arrays:
    """Rotate a matrix; raise if it is not orthogonal."""
    q = arrays["q"].astype(np.float64)
    if np.abs(q @ q.T - np.eye(len(q))).max() > 0.05:
        raise ValueError("not orthogonal")
    skew = 0.2 * np.random.default_rng(7).normal(size=q.shape)
    skew = skew - skew.T
    cayley = np.linalg.solve(np.eye(len(q)) + skew, np.eye(len(q)) - skew)
    return {"q": (cayley @ q).astype(np.float32)}


def rotated(num_rounds: int) -> np.ndarray:
    q = np.eye(20, dtype=np.float32)
    for _ in range(num_rounds):
        q = rotate({"q": q}, 0)["q"]
    return q


@pytest.mark.parametrize("make", [FedAvg, FedMedian])
@pytest.mark.parametrize("downlink", [None, "topk(fraction=0.05)"])
@pytest.mark.usefixtures("both_shard_sizes")
def test_array_that_must_be_lossless_is_named(
    make: type[FedAvg], downlink: str | None
) -> None:
    """The exact global model does not help, so the run probes and then rolls back."""
    strategy = Compressed(
        make(fraction_evaluate=0.0), "*: topk(k=30)", downlink=downlink, seed=0
    )
    with logged() as lines:
        result = train(
            strategy,
            app_of(rotate),
            arrays=record_of(q=np.eye(20, dtype=np.float32)),
            num_rounds=10,
        )
    warnings = [line for line in lines if "failed on a model" in line]
    assert len(warnings) == 3
    assert all("'q'" in line and "exact=[...]" in line for line in warnings)
    assert "from now on" in warnings[2]
    found = result.arrays["q"].numpy()
    assert np.abs(found @ found.T - np.eye(20)).max() < 1e-3
    lost = 10 - [np.allclose(found, rotated(n), atol=1e-3) for n in range(11)].index(
        True
    )
    assert lost <= 5  # the harmful round, two tries, the probe and the last failure


@pytest.mark.parametrize("stop", [1, 2, 3, 4])
def test_a_resumed_run_falls_back_like_a_whole_one(stop: int, tmp_path: Path) -> None:
    def run(*ends: int) -> np.ndarray:
        grid = LoopbackGrid(app_of(rotate), 2)
        path = tmp_path / f"{len(ends)}.ckpt"
        for end in ends:
            result = train(
                Compressed(
                    FedAvg(fraction_evaluate=0.0),
                    "*: topk(k=30)",
                    checkpoint=path,
                    seed=0,
                ),
                grid=grid,
                arrays=record_of(q=np.eye(20, dtype=np.float32)),
                num_rounds=end,
                resume=path if path.exists() else None,
            )
        return result.arrays["q"].numpy()

    assert np.array_equal(run(stop, 6), run(6))


@pytest.mark.parametrize(
    ("cause", "expected"),
    [
        (Cause.CLIENTS_FAILED, Fallback.UNCOMPRESSED),
        (Cause.SINGLE_ROUND, Fallback.NONE),
    ],
)
def test_only_a_fallback_after_failures_outlasts_a_resume(cause, expected) -> None:
    """A run of one round is uncompressed, but may be resumed for many more."""
    stored = Recovery(State(Fallback.UNCOMPRESSED), cause).state_dict(exact=[])
    resumed = Recovery()
    resumed.load_state_dict("Compressed", stored, exact=[])
    assert resumed.fallback is expected


def test_a_custom_loop_gets_advice_on_which_array_to_make_exact() -> None:
    """The loop owns the model, so the grid cannot roll it back."""
    grid = CompressedGrid(LoopbackGrid(app_of(rotate), 4), "*: topk(k=30)")
    with logged() as lines:
        arrays = record_of(q=np.eye(20, dtype=np.float32))
        train(FedAvg(fraction_evaluate=0.0), grid=grid, arrays=arrays, num_rounds=4)
    _, warning = [line for line in lines if "failed on a model" in line]
    assert "'q'" in warning
    assert "exact=[...]" in warning


@pytest.mark.parametrize("num_failures", [1, 2])
def test_compression_resumes_after_a_transient_failure(num_failures: int) -> None:
    calls, noise = iter(range(10**6)), np.random.default_rng(0)

    def step(arrays: Arrays, partition: int) -> Arrays:
        if 3 <= next(calls) // 4 < 3 + num_failures:  # from round 4 on
            raise OSError("the disk has gone")
        return {"w": arrays["w"] + noise.normal(size=(50, 40)).astype(np.float32)}

    codec = "*: topk(k=30)"
    strategy = Compressed(FedAvg(fraction_evaluate=0.0), codec, downlink=codec, seed=0)
    zeros = np.zeros((50, 40), np.float32)
    train(strategy, app_of(step), arrays=record_of(w=zeros), num_rounds=10)
    *_, last = rounds = strategy.ledger.rounds()
    assert last["bytes_up"] < zeros.nbytes
    assert last["bytes_down"] < zeros.nbytes
    assert all(row["bytes_up"] < zeros.nbytes for row in rounds)


@pytest.mark.parametrize("wraps_grid", [False, True])
@pytest.mark.parametrize("downlink", [None, "topk(fraction=0.05)"])
def test_clients_that_need_the_exact_global_model_lose_one_round(
    downlink: str | None, wraps_grid: bool
) -> None:
    models, passed = list[np.ndarray](), list[bool]()

    class Publishing(FedAvg):
        def configure_train(
            self, server_round: int, arrays: ArrayRecord, *args: object
        ) -> Iterable[Message]:
            models.append(arrays["w"].numpy())
            return super().configure_train(server_round, arrays, *args)

    def step(arrays: Arrays, partition: int) -> Arrays:
        passed.append(np.array_equal(arrays["w"], models[-1]))
        if not passed[-1]:
            raise ValueError("wrong checksum")
        noise = np.random.default_rng(len(passed)).normal(size=(50, 40))
        return {"w": arrays["w"] + noise.astype(np.float32)}

    strategy, grid = Publishing(fraction_evaluate=0.0), LoopbackGrid(app_of(step), 2)
    if wraps_grid:
        grid = wrapper = CompressedGrid(grid, "topk(k=30)", downlink=downlink)
    else:
        strategy = wrapper = Compressed(
            strategy, "topk(k=30)", downlink=downlink, seed=0
        )
    zeros = np.zeros((50, 40), np.float32)
    with logged() as lines:
        train(strategy, grid=grid, arrays=record_of(w=zeros), num_rounds=7)
    assert passed == [True] * 2 + [False] * 2 + [True] * 10
    np.testing.assert_array_equal(models[2], models[1])  # round 1 is not discarded
    assert wrapper.ledger.rounds()[-1]["bytes_up"] < zeros.nbytes
    (warning,) = [line for line in lines if "failed on a model" in line]
    assert 'downlink=None and feedback="ef(ahead=0)"' in warning


def train_through_outage(rounds, front_end, error, **settings):
    """Return the ledger of ten rounds, in some of which all clients fail."""
    calls, noise = iter(range(10**6)), np.random.default_rng(0)

    def step(arrays: Arrays, partition: int) -> Arrays:
        if next(calls) // 2 + 1 in rounds:
            raise error
        return {"w": arrays["w"] + noise.normal(size=(100, 80)).astype(np.float32)}

    strategy, grid = FedAvg(fraction_evaluate=0.0), LoopbackGrid(app_of(step), 2)
    if front_end is CompressedGrid:
        grid = wrapper = CompressedGrid(grid, **settings)
    else:
        strategy = wrapper = Compressed(strategy, seed=0, **settings)
    arrays = record_of(w=noise.normal(size=(100, 80)).astype(np.float32))
    train(strategy, grid=grid, arrays=arrays, num_rounds=10)
    return wrapper.ledger


@pytest.mark.parametrize("front_end", [Compressed, CompressedGrid])
@pytest.mark.parametrize("first", [2, 3])
def test_compression_returns_after_a_long_outage(first, front_end) -> None:
    outage = range(first, first + 4)
    ledger = train_through_outage(outage, front_end, ConnectionError("no data store"))
    rows = ledger.rounds()
    assert [row["num_replies"] for row in rows] == [
        0 if round_ in outage else 2 for round_ in range(1, 11)
    ]
    assert rows[-1]["bytes_up"] < rows[-1]["bytes_up_dense"] / 4
    assert rows[-1]["bytes_down"] < rows[-1]["bytes_down_dense"] / 4


@pytest.mark.parametrize("resumes", [False, True])
def test_silent_clients_do_not_end_a_run_that_has_worked(resumes, tmp_path) -> None:
    lost = {(e, node): Fault(reply=LOST) for e in range(3, 9) for node in range(2)}
    grid = LoopbackGrid(quadratic_app(), 2, faults=ScriptedFaults(lost))
    if resumes:  # the third exchange is then a registration
        grid.faults = ScriptedFaults({k: f for k, f in lost.items() if k[0] > 3})
    path = tmp_path / "run"
    for num_rounds in [1, 9] if resumes else [9]:
        strategy = Compressed(FedAvg(fraction_evaluate=0.0), checkpoint=path, seed=0)
        resume = path if path.exists() else None
        train(strategy, grid=grid, num_rounds=num_rounds, resume=resume)
    replies = [row["num_replies"] for row in strategy.ledger.rounds()]
    assert replies[:5] == [2, 0, 0, 0, 0]
    assert replies[-1] == 2


def add_ones(arrays: Arrays, round_: int) -> Arrays:
    noise = np.random.default_rng(round_).normal(1.0, 0.3, (50, 40))
    return {"w": arrays["w"] + noise.astype(np.float32)}


def train_by_round(step, num_rounds, **settings):
    """Run ``step(arrays, round)`` on two clients; return the mean weight and ledger."""
    models = []
    strategy = Compressed(FedAvg(fraction_evaluate=0.0), seed=0, **settings)
    result = train(
        strategy,
        grid=LoopbackGrid(app_of(lambda arrays, _: step(arrays, len(models))), 2),
        arrays=record_of(w=np.zeros((50, 40), np.float32)),
        num_rounds=num_rounds,
        evaluate_fn=lambda _, arrays: models.append(arrays),
    )
    return float(result.arrays["w"].numpy().mean()), strategy.ledger


@pytest.mark.parametrize(
    ("factor", "feedback"),
    [(np.nan, "ef"), (1e8, "ef(precision=float16)")],
)
def test_diverged_training_does_not_end_a_run(factor, feedback) -> None:
    def step(arrays: Arrays, round_: int) -> Arrays:
        w = add_ones(arrays, round_)["w"]
        return {"w": w * np.float32(factor) if 2 <= round_ <= 5 else w}

    mean, _ = train_by_round(step, 6, feedback=feedback)
    assert mean == pytest.approx(2.0, abs=0.2)


@pytest.mark.parametrize(
    "outage", [[1, 2, 3], [2], [2, 3], [3, 4, 5], [2, 3, 5, 6]], ids=str
)
def test_an_outage_costs_neither_a_finished_round_nor_the_savings(outage) -> None:
    def step(arrays: Arrays, round_: int) -> Arrays:
        if round_ in outage:
            raise ConnectionError("no data store")
        return add_ones(arrays, round_)

    mean, ledger = train_by_round(step, 10, downlink=True)
    assert mean == pytest.approx(10 - len(outage), abs=0.2)
    last = ledger.round(10)
    assert last["bytes_up"] < last["bytes_up_dense"] / 2
    assert last["bytes_down"] < last["bytes_down_dense"] / 2


@pytest.mark.parametrize("model", ["of the clients", "zeros", "random"])
def test_compression_is_blamed_only_for_a_model_that_it_has_changed(model) -> None:
    w = np.random.default_rng(0).normal(size=(100, 80)).astype(np.float32)
    w *= model != "zeros"
    received = []

    def step(arrays: Arrays, partition: int) -> Arrays:
        received.append(arrays["w"])
        raise FileNotFoundError("no data")

    mod = CompressionMod(initial_arrays=[w] if model == "of the clients" else None)
    strategy = Compressed(FedAvg(fraction_evaluate=0.0), seed=0)
    with logged() as lines:
        train(strategy, app_of(step, [mod]), arrays=record_of(w=w), num_rounds=2)
    warnings = [line for line in lines if "compression had changed" in line]
    assert len(warnings) == (not np.array_equal(received[0], w)) == (model == "random")
    assert all(x.index("no data") < x.index("compression had") for x in warnings)


def test_an_app_that_always_fails_triggers_no_recovery() -> None:
    def step(arrays: Arrays, partition: int) -> Arrays:
        raise RuntimeError("no data here")

    with logged() as lines:
        result = train(Compressed(FedAvg(), seed=0), app_of(step), num_rounds=5)
    assert result.arrays == initial_arrays()
    (warning,) = (line for line in lines if "ends while all clients fail" in line)
    assert "no data here" in warning
    assert not any("failed on a model" in line for line in lines)


def test_failures_of_some_clients_trigger_no_recovery() -> None:
    """Six of eight clients have no data, which is no fault of compression."""

    def step(arrays: Arrays, partition: int) -> Arrays:
        if partition >= 2:
            raise FileNotFoundError("no data here")
        return {"w": arrays["w"] + 1}

    strategy = Compressed(
        FedAvg(fraction_evaluate=0.0), "*: f16()", downlink=True, seed=0
    )
    with logged() as lines:
        arrays = record_of(w=np.zeros((50, 40), np.float32))
        result = train(strategy, app_of(step), num_nodes=8, arrays=arrays, num_rounds=3)
    assert not any("failed on a model" in line for line in lines)
    np.testing.assert_allclose(result.arrays["w"].numpy(), 3, atol=0.1)


def test_arrays_compressed_only_on_the_downlink_are_named_first() -> None:
    """Clients return `probs` losslessly, so only the downlink can break it."""

    def step(arrays: Arrays, partition: int) -> Arrays:
        probs, draw = arrays["probs"], np.random.default_rng(partition).random
        if abs(probs.sum() - 1) > 1e-5:
            raise ValueError("probabilities do not sum to 1")
        new = draw(probs.size) ** 4
        return {
            "values": arrays["values"] + draw((50, 40)).astype(np.float32),
            "probs": (new / new.sum()).astype(np.float32),
        }

    def collect_warnings(exact: str) -> list[str]:
        downlink = "probs: topk(fraction=0.1); *: topk(fraction=0.1)"
        strategy = Compressed(
            FedAvg(fraction_evaluate=0.0), downlink=downlink, exact=exact, seed=0
        )
        values, probs = np.zeros((50, 40)), np.full(500, 0.002)
        arrays = record_of(values=np.float32(values), probs=np.float32(probs))
        with logged() as lines:
            train(strategy, app_of(step), arrays=arrays, num_rounds=4)
        return [line for line in lines if "failed on a model" in line]

    line, *_ = collect_warnings(exact="")
    assert "changed ('probs', 'values')." in line
    assert not collect_warnings(exact="probs")


def test_a_large_last_good_model_is_a_copy_outside_the_ram(monkeypatch) -> None:
    monkeypatch.setenv(SHARD_BYTES_VARIABLE, "1000")
    w = np.random.default_rng(0).normal(size=(500, 400)).astype(np.float32)
    recovery = Recovery()
    tracemalloc.start()
    try:
        sent = record_of(w=w)
        recovery.record_success(1, sent, lossy=["w"], trainers=["a"])
        sent["w"] = record_of(w=np.zeros(1))["w"]  # as the app may
        held, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert held < w.nbytes / 4
    np.testing.assert_array_equal(recovery.last_good_model()["w"].numpy(), w)
