"""Long runs with changing numbers of examples stay close to plain Flower."""

import functools
from collections import defaultdict

import numpy as np
import pytest
from flwr.app import ArrayRecord
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.clients import CompressionMod
from fl_lowrank.strategies import Compressed, Moments
from tests.support import moments_runs as moments_federation
from tests.support.small_runs import (
    NUM_NODES,
    distance,
    fedavg_by_hand,
    num_examples,
    plain_and_compressed,
    quadratic_app,
    train,
    with_examples,
)

UPLINK = "*: topk(fraction=0.2)"


def varying(partition: int, round_: int) -> int:
    """Return between 20 and 2,000 examples, drawn again in each round."""
    return int(20 * 100 ** np.random.default_rng((partition, round_)).random())


def shrinking(partition: int, round_: int) -> int:
    """Return example counts that drop to 1% in round 4, for all clients."""
    return num_examples(partition) * (100 if round_ <= 3 else 1)


def growing(partition: int, round_: int) -> int:
    return num_examples(partition) * (1 if round_ <= 3 else 100)


def errors(number, feedback: str, memory: str) -> list[float]:
    """Return each round's distance to the optimum, relative to the initial one."""
    optimum, found = fedavg_by_hand(100, range(NUM_NODES)), []

    def record_error(server_round: int, arrays: ArrayRecord) -> None:
        found.append(float(np.linalg.norm(arrays["w"].numpy() - optimum)))

    app = quadratic_app([CompressionMod(), with_examples(number)])
    inner = FedAvg(fraction_evaluate=0.0)
    strategy = Compressed(inner, UPLINK, feedback, memory=memory, seed=0)
    train(strategy, app, num_rounds=25, evaluate_fn=record_error)
    return [error / found[0] for error in found]


@pytest.mark.parametrize(
    ("feedback", "memory"), [("ef", "sum"), ("ef21", "sum"), ("ef21", "per-node")]
)
def test_error_feedback_is_stable_when_example_counts_vary(
    feedback: str, memory: str
) -> None:
    assert max(errors(varying, feedback, memory)[1:]) < 1.0


@pytest.mark.parametrize("number", [shrinking, growing])
@pytest.mark.parametrize("feedback", ["ef", "ef21"])
def test_scaling_all_example_counts_changes_nothing(number, feedback: str) -> None:
    """A common factor does not change the weighted mean in plain Flower either."""
    baseline = errors(lambda partition, _: num_examples(partition), feedback, "sum")
    found = errors(number, feedback, "sum")
    np.testing.assert_allclose(found, baseline, rtol=1e-3, atol=1e-3)


#: The factor on the number of examples in each round, and whether it applies to all
#: clients or only to the first.
CHANGES = {
    "nothing": (lambda round_: 1, False),
    "one grows": (lambda round_: 1.1**round_, False),
    "one jumps": (lambda round_: 1 if round_ <= 10 else 100, False),
    "one shrinks": (lambda round_: 1 if round_ > 10 else 100, False),
    "one has none": (lambda round_: 0, False),
    "all double": (lambda round_: 2.0 ** (round_ / 2), True),
    "all alternate": (lambda round_: 100 if round_ % 2 else 1, True),
}


@functools.cache
def distance_to_plain(name: str) -> float:
    """Return the distance to plain Flower's model with the same example counts.

    Top-k makes the model oscillate, so this is the mean over the last ten rounds.
    """
    factor, of_all = CHANGES[name]

    def count_examples(partition: int, round_: int) -> float:
        changes = of_all or partition == 0
        return num_examples(partition) * (factor(round_) if changes else 1)

    models = defaultdict(list)
    plain_and_compressed(
        lambda: FedAvg(fraction_evaluate=0.0),
        lambda mods: quadratic_app([*mods, with_examples(count_examples)]),
        {"uplink": UPLINK},
        num_rounds=40,
        evaluate_fn=lambda round_, arrays: models[round_].append(arrays),
    )
    return np.mean([distance(*models[round_]) for round_ in range(31, 41)])


@pytest.mark.parametrize("name", CHANGES)
def test_changing_example_counts_add_little_error(name) -> None:
    assert distance_to_plain(name) < 1.2 * distance_to_plain("nothing")


def test_moments_tolerate_changing_example_counts() -> None:
    losses = []
    for number in (lambda p, _: num_examples(p), varying, shrinking):
        app = moments_federation.app([CompressionMod(), with_examples(number)])
        strategy = Compressed(
            FedAvg(fraction_evaluate=0.0),
            moments_federation.EXACT,
            moments=Moments(),
            seed=0,
        )
        result = moments_federation.run(strategy, app, num_rounds=5)
        losses.append(moments_federation.loss_of(result))
    baseline, varied, changed = losses
    assert varied < 2 * baseline
    assert changed == pytest.approx(baseline, rel=1e-2)
