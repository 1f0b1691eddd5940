"""Each of Flower's strategies with a lossy uplink, against a reference implementation.

The reference is plain Flower, whose clients compress and decode their own updates and
send the result as an uncompressed model.
"""

from collections import Counter
from collections.abc import Callable
from itertools import cycle

import numpy as np
import pytest
from flwr.app import Array, ArrayRecord, Context, Message
from flwr.clientapp.mod import LocalDpMod
from flwr.serverapp.strategy import FedAvg, Result

from fl_lowrank.clients import CompressionMod
from fl_lowrank.flower.internals import ClientAppCallable, Mod
from fl_lowrank.strategies import Compressed
from tests.support.flower_strategies import LINEAR, OTHERS
from tests.support.small_runs import (
    DIM,
    LR,
    NUM_NODES,
    distance,
    num_examples,
    partition_of,
    quadratic_app,
    train,
)

KEPT = 9
#: Names the array, since an update that dwarfs the model would otherwise be lossless.
UPLINK = f"w: topk(k={KEPT}); *: topk(k={KEPT})"
NUM_ROUNDS = 4


def top_k(x: np.ndarray) -> np.ndarray:
    out = np.zeros_like(x)
    kept = np.argsort(-np.abs(x))[:KEPT]
    out[kept] = x[kept]
    return out


def replace_update(make: Callable[[int, np.ndarray], np.ndarray]) -> Mod:
    """Return a mod that replaces a client's update."""

    def mod(
        message: Message, context: Context, call_next: ClientAppCallable
    ) -> Message:
        received = message.content["arrays"]["w"].numpy().astype(np.float64)
        reply = call_next(message, context)
        if message.metadata.message_type == "train":
            update = reply.content["arrays"]["w"].numpy() - received
            sent = received + make(partition_of(context), update)
            record = ArrayRecord({"w": Array(sent.astype(np.float32))})
            reply.content["arrays"] = record
        return reply

    return mod


def plain() -> Mod:
    return replace_update(lambda _, update: top_k(update))


def ef21() -> Mod:
    states: dict[int, np.ndarray] = {}

    def make(partition: int, update: np.ndarray) -> np.ndarray:
        scale = num_examples(partition) / LR
        state = states.get(partition, np.zeros(DIM))
        states[partition] = state + top_k(scale * update - state)
        return states[partition] / scale

    return replace_update(make)


@pytest.mark.parametrize(
    ("name", "feedback"),
    list(zip([*LINEAR, *OTHERS], cycle([ef21, plain]), strict=False)),
)
def test_every_strategy_matches_the_reference_implementation(
    name: str, feedback: Callable[[], Mod]
) -> None:
    make = (LINEAR | OTHERS)[name]
    expected = train(make(), quadratic_app([feedback()]), num_rounds=NUM_ROUNDS)
    memory = "sum" if feedback is plain else "per-node"
    strategy = Compressed(make(), UPLINK, feedback.__name__, memory=memory, seed=0)
    found = train(strategy, num_rounds=NUM_ROUNDS)
    assert distance(expected.arrays, found.arrays) < 1e-5
    uncompressed = train(make(), num_rounds=NUM_ROUNDS)
    assert distance(uncompressed.arrays, found.arrays) > 1e-3


# --- local differential privacy -------------------------------------------------------

CLIP = 1.0


def seed_noise() -> Mod:
    """Return a mod that seeds each client's noise, independent of the call order."""
    calls: Counter[int] = Counter()

    def mod(
        message: Message, context: Context, call_next: ClientAppCallable
    ) -> Message:
        partition = partition_of(context)
        calls[partition] += 1
        np.random.seed([partition, calls[partition]])  # noqa: NPY002 - what Flower uses
        return call_next(message, context)

    return mod


def train_with_local_dp(
    epsilon: float, uplink: str | None, feedback: str, num_rounds: int = NUM_ROUNDS
) -> Result:
    """Train with local DP, without evaluation, which Flower's mod does not support."""
    noisy = LocalDpMod(CLIP, sensitivity=1.0, epsilon=epsilon, delta=1e-5)
    # CompressionMod answers the registration itself, so these mods never see it.
    mods = [seed_noise(), noisy]
    app = quadratic_app(mods if uplink is None else [CompressionMod(), *mods])
    inner = FedAvg(fraction_evaluate=0.0)
    strategy = inner if uplink is None else Compressed(inner, uplink, feedback, seed=0)
    return train(strategy, app, num_rounds=num_rounds)


@pytest.mark.parametrize("feedback", ["plain", "ef", "ef21"])
def test_local_dp_noise_reaches_the_global_model(feedback: str) -> None:
    """Only noisy updates are compressed, so any compressor preserves the privacy."""
    expected = train_with_local_dp(50.0, None, feedback)
    found = train_with_local_dp(50.0, "identity()", feedback)
    assert distance(expected.arrays, found.arrays) < 1e-5
    noiseless = train_with_local_dp(1e9, "identity()", feedback)
    assert distance(noiseless.arrays, found.arrays) > 0.01


@pytest.mark.parametrize("feedback", ["plain", "ef", "ef21"])
def test_local_dp_works_with_a_lossy_compressor(feedback: str) -> None:
    """With negligible noise, the first step is clipped and later steps add to it."""
    steps = [
        train_with_local_dp(1e12, UPLINK, feedback, n).arrays["w"].numpy()
        for n in (1, 30)
    ]
    norms = [float(np.linalg.norm(step)) for step in steps]
    assert 0.1 * CLIP < norms[0] <= CLIP * (1 + 1e-6)
    assert norms[1] > 2 * CLIP
    assert np.count_nonzero(steps[0]) <= KEPT * NUM_NODES
