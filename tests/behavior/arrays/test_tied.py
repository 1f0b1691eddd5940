"""Tied weights have several names in a model's state dict, and are sent once."""

import math
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any
from unittest.mock import patch

import numpy as np
import pytest
from flwr.app import Context, Message
from flwr.serverapp.strategy import FedAvg, FedMedian

from fl_lowrank.clients import CompressionMod
from fl_lowrank.flower.internals import ClientAppCallable
from fl_lowrank.strategies import Compressed
from tests.support.small_runs import (
    NUM_NODES,
    Arrays,
    app_of,
    partition_of,
    record_of,
    train,
)

SHAPE = (100, 20)
NUM_ROUNDS = 4
Step = Callable[[Arrays, int], Arrays]


class Untied(CompressionMod):
    """Makes some clients send each of their tied arrays."""

    def __init__(self, partitions: Sequence[int] = ()) -> None:
        super().__init__()
        self.partitions = partitions

    def __call__(
        self, message: Message, context: Context, call_next: ClientAppCallable
    ) -> Message:
        if partition_of(context) not in self.partitions:
            return super().__call__(message, context, call_next)
        with patch("fl_lowrank.model.survey._MIN_TIED_ENTRIES", math.inf):
            return super().__call__(message, context, call_next)


def moved(x: np.ndarray, partition: int, name: str = "embed") -> np.ndarray:
    """Move halfway to an optimum that depends on the client and the array's name."""
    rng = np.random.default_rng([partition, *name.encode()])
    return x + 0.5 * (rng.normal(size=SHAPE).astype(np.float32) - x)


def tied(arrays: Arrays, partition: int) -> Arrays:
    embed = moved(arrays["embed"], partition)
    return dict.fromkeys(arrays, embed)


def untying(every: int = 1) -> Step:
    """Return a step in which each ``every``-th client unties the arrays in round 3."""
    rounds = Counter[int]()

    def step(arrays: Arrays, partition: int) -> Arrays:
        rounds[partition] += 1
        if rounds[partition] < 3 or partition % every:
            return tied(arrays, partition)
        return {name: moved(x, partition, name) for name, x in arrays.items()}

    return step


def trained(
    names: str, strategy: Compressed, step: Step = tied, untied: Sequence[int] = ()
) -> Arrays:
    # Two matrices of zeros would look like a model and its control variate.
    initial = np.random.default_rng(0).normal(0.0, 0.1, SHAPE).astype(np.float32)
    start = record_of(**dict.fromkeys(names.split(), initial))
    app = app_of(step, [Untied(untied)])
    result = train(strategy, app, arrays=start, num_rounds=NUM_ROUNDS)
    return {name: a.numpy() for name, a in result.arrays.items()}


@pytest.mark.parametrize(
    "settings",
    [
        {},
        {"downlink": True},
        {"uplink": "identity()", "exact": "*"},
        {"uplink": "*: topk(fraction=0.3)", "feedback": "ef21"},
        {"inner": FedMedian(fraction_evaluate=0.0), "feedback": "plain"},
    ],
    ids=lambda settings: "-".join(settings) or "default",
)
def test_a_tied_array_costs_almost_no_bytes(settings: dict[str, Any]) -> None:
    settings = {"inner": FedAvg(fraction_evaluate=0.0)} | settings
    one, two = Compressed(seed=0, **settings), Compressed(seed=0, **settings)
    expected, found = trained("embed", one), trained("embed head", two)
    for name in ("embed", "head"):
        np.testing.assert_allclose(found[name], expected["embed"], atol=1e-6)
    for column in ("bytes_up", "bytes_down"):
        sent, alone = (sum(r[column] for r in s.ledger.rounds()) for s in (two, one))
        assert sent < 1.02 * alone + 100 * NUM_NODES * NUM_ROUNDS


@pytest.mark.parametrize("feedback", ["ef", "ef21"])
@pytest.mark.parametrize("make", [lambda: tied, untying, lambda: untying(2)])
def test_tied_arrays_train_as_if_both_were_sent(
    make: Callable[[], Step], feedback: str
) -> None:
    """This also holds if clients untie the arrays later, or some send both."""

    def found(*untied: int) -> Arrays:
        inner = FedAvg(fraction_evaluate=0.0)
        strategy = Compressed(inner, "*: topk(fraction=0.2)", feedback, seed=0)
        return trained("embed head", strategy, make(), untied)

    expected = found(*range(NUM_NODES))
    for untied in ((), (1, 2)):
        for name, x in found(*untied).items():
            np.testing.assert_allclose(x, expected[name], atol=1e-6)
