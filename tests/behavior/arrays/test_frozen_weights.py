"""Weights that no client trains stay unchanged bit for bit, and cost no bytes."""

from collections.abc import Callable

import numpy as np
import pytest
import torch
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.strategies import Compressed
from tests.support.small_runs import Arrays, Overriding, app_of, record_of, train

RNG = np.random.default_rng(0)
#: Uniform weights, as PyTorch initializes them: quantization repeats their extremes.
UNIFORM = RNG.uniform(-0.1, 0.1, size=(2, 128, 100)).astype(np.float32)
TARGETS = RNG.normal(0.0, 0.03, size=(4, 128, 100)).astype(np.float32)


def train_head(arrays: Arrays, partition: int) -> Arrays:
    return arrays | {"head": arrays["head"] + (TARGETS[partition] - arrays["head"]) / 8}


def run(
    step: Callable[[Arrays, int], Arrays],
    inner: type[FedAvg] = FedAvg,
    **initial: np.ndarray,
) -> Arrays:
    strategy = Compressed(inner(fraction_evaluate=0.0), seed=0)
    result = train(strategy, app_of(step), arrays=record_of(**initial), num_rounds=3)
    return {name: array.numpy() for name, array in result.arrays.items()}


@pytest.mark.parametrize(
    "frozen",
    [UNIFORM[0], np.append(np.abs(UNIFORM[0]), np.float32(-1e-5))],
    ids=["uniform", "almost_non_negative"],
)
def test_quantized_extremes_are_not_taken_for_clamping(frozen: np.ndarray) -> None:
    final = run(train_head, frozen=frozen, head=UNIFORM[1])
    assert final["frozen"].tobytes() == frozen.tobytes()
    assert np.abs(final["head"] - UNIFORM[1]).mean() > 0.01


@pytest.mark.parametrize("inner", [FedAvg, Overriding])
@pytest.mark.parametrize(
    ("on_server", "on_client"),
    [
        (np.float32, torch.bfloat16),
        (np.float32, torch.float16),
        (np.float64, torch.float32),
        (np.float32, torch.float32),
    ],
)
def test_frozen_layers_and_unused_rows_are_unchanged_in_any_client_dtype(
    on_server: type, on_client: torch.dtype, inner: type[FedAvg]
) -> None:
    def cast(arrays: Arrays) -> Arrays:
        tensors = {name: torch.tensor(x) for name, x in arrays.items()}
        return {n: x.to(on_client).to(x.dtype).numpy() for n, x in tensors.items()}

    def step(arrays: Arrays, partition: int) -> Arrays:
        loaded = cast(arrays)
        trained = train_head(loaded, partition)
        trained["head"][64:] = loaded["head"][64:]  # as in an embedding table
        return cast(trained)

    frozen, head = UNIFORM.astype(on_server)
    final = run(step, inner, frozen=frozen, head=head)
    if inner is FedAvg:
        assert final["frozen"].tobytes() == frozen.tobytes()
        assert final["head"][64:].tobytes() == head[64:].tobytes()
    else:  # the strategy's own mean of equal values is rounded
        np.testing.assert_allclose(final["frozen"], frozen, rtol=1e-6)
        np.testing.assert_allclose(final["head"][64:], head[64:], rtol=1e-6)
    assert np.abs(final["head"][:64] - head[:64]).mean() > 0.01


@pytest.mark.parametrize("other", ["frozen", "lossless"])
def test_the_size_target_counts_only_the_quantized_tensors(other: str) -> None:
    """If the target included a frozen layer, updates would grow in every round."""
    symmetric = np.eye(300, dtype=np.float32) + np.float32(0.5)

    def step(arrays: Arrays, partition: int) -> Arrays:
        trained = train_head(arrays, partition)
        if other == "lossless" and "other" in arrays:
            trained["other"] = arrays["other"] * np.float32(1.01)
        return trained

    def sizes(**initial: np.ndarray) -> list[int]:
        inner = FedAvg(fraction_evaluate=0.0)
        strategy = Compressed(inner, "waterfill(ratio=0.05)", downlink=None, seed=0)
        train(strategy, app_of(step), arrays=record_of(**initial), num_rounds=4)
        return [int(row["bytes_up"]) for row in strategy.ledger.rounds()]

    alone, both = sizes(head=UNIFORM[1]), sizes(head=UNIFORM[1], other=symmetric)
    extra = both[0] - alone[0]  # the other tensor, before the server sets a step
    assert both[-1] - extra == pytest.approx(alone[-1], rel=0.25)
