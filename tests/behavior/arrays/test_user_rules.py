"""A user's rules and patterns take precedence over what is inferred from an array."""

import numpy as np
import pytest
from flwr.app import ArrayRecord
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.strategies import Compressed
from fl_lowrank.tools.testing import LoopbackGrid
from tests.support.small_runs import (
    Arrays,
    app_of,
    logged,
    record_of,
    train,
)

NUM_CLIENTS = 3


def normal(seed: int, *shape: int) -> np.ndarray:
    return np.random.default_rng(seed).normal(size=shape).astype(np.float32)


def moments(arrays: Arrays, partition: int) -> Arrays:
    """Update running averages of the gradient and its square, like Adam."""
    g = normal(partition, 60, 50)
    m, v = arrays["adam/m"], arrays["adam/v"]
    return {
        "w": arrays["w"] - 0.01 * g,
        "adam/m": 0.9 * m + 0.1 * g,
        "adam/v": 0.9 * v + 0.1 * g * g,
    }


def keeps_a_head(arrays: Arrays, partition: int) -> Arrays:
    return {"w": arrays["w"] + normal(9, 60, 50), "head": normal(partition, 60, 50)}


def normalises(arrays: Arrays, partition: int) -> Arrays:
    variance = 0.1 * arrays["running_var"] + 0.9 * normal(partition, 60, 50) ** 2
    return {"w": arrays["w"] + normal(9, 60, 50), "running_var": variance}


def sums(arrays: Arrays, partition: int) -> Arrays:
    """Reply with an array that the client was not sent."""
    return {"w": arrays["w"] + normal(9, 60, 50), "sum": normal(partition, 60, 50)}


def run(
    step: object, names: list[str], num_rounds: int = 4, **settings: object
) -> tuple[float, list[str], ArrayRecord]:
    """Return the kB per reply in the last round, the warnings, and the model."""
    zeros = np.zeros((60, 50), np.float32)
    arrays = record_of(**dict.fromkeys(names, zeros))
    strategy = Compressed(FedAvg(fraction_evaluate=0.0), seed=0, **settings)
    with logged() as lines:
        result = train(
            strategy,
            grid=LoopbackGrid(app_of(step), NUM_CLIENTS),
            arrays=arrays,
            num_rounds=num_rounds,
        )
    size = strategy.ledger.rounds()[-1]["bytes_up"] / NUM_CLIENTS / 1000
    return size, lines, result.arrays


SPARSE = "topk(fraction=0.01)"


@pytest.mark.parametrize(
    ("step", "names", "rule"),
    [
        (moments, ["w", "adam/m", "adam/v"], "adam/v: marginals()"),
        (keeps_a_head, ["w", "head"], f"head: {SPARSE}"),
        (normalises, ["w", "running_var"], f"running*: {SPARSE}"),
        (sums, ["w"], f"sum*: {SPARSE}"),
    ],
    ids=["moments", "head", "statistics", "sum"],
)
def test_a_rule_that_names_an_array_wins(
    step: object, names: list[str], rule: str
) -> None:
    """One array has 12 kB; without the rule, it would be sent uncompressed."""
    size, _, _ = run(step, names, uplink=f"{rule}; *: {SPARSE}", num_rounds=1)
    assert size < 3
    if step is not moments:
        without_rule, _, _ = run(step, names, uplink=f"*: {SPARSE}")
        assert without_rule > 12


@pytest.mark.parametrize(
    ("step", "names", "rule", "harms"),
    [
        (keeps_a_head, ["w", "head"], f"head: {SPARSE}", True),
        (moments, ["w", "adam/m", "adam/v"], f"adam/v: {SPARSE}", True),
        (moments, ["w", "adam/m", "adam/v"], "adam/v: marginals()", False),
        (moments, ["w", "adam/m", "adam/v"], "adam/v: identity()", False),
    ],
)
def test_a_harmful_rule_is_reported_once(
    step: object, names: list[str], rule: str, harms: bool
) -> None:
    _, lines, _ = run(step, names, uplink=f"{rule}; *: {SPARSE}")
    warnings = [line for line in lines if "does harm" in line]
    assert len(warnings) == harms
    assert all("exact=[...]" in line and repr(names[-1]) in line for line in warnings)


def test_new_arrays_in_replies_are_reported_once() -> None:
    """There is no warning if a rule or ``exact=`` matches the array."""
    warning = "new: 'sum' was not sent to the client"
    for settings, times in ((SPARSE, 1), (f"sum*: {SPARSE}; *: {SPARSE}", 0)):
        _, lines, _ = run(sums, ["w"], uplink=settings)
        assert sum(warning in line for line in lines) == times
    _, lines, _ = run(sums, ["w"], exact="s*")
    assert not any(warning in line for line in lines)


def test_exact_arrays_are_lossless_and_personal_ones_stay_local() -> None:
    _, _, arrays = run(keeps_a_head, ["w", "head"], exact="head", uplink=f"*: {SPARSE}")
    heads = [normal(partition, 60, 50) for partition in range(NUM_CLIENTS)]
    np.testing.assert_allclose(arrays["head"].numpy(), np.mean(heads, 0), atol=1e-6)
    size, lines, arrays = run(
        keeps_a_head,
        ["w", "head"],
        personal="head",
        exact="head",
        uplink=f"*: {SPARSE}",
    )
    assert not arrays["head"].numpy().any()
    assert size < 1
    # A head of zeros with the shape of w looks like control variates.
    assert [line for line in lines if "like the control variates" not in line] == []


def test_a_personal_layer_may_differ_in_shape_between_clients() -> None:
    """An example is the last layer of clients with different numbers of classes."""

    def step(arrays: Arrays, partition: int) -> Arrays:
        return {
            "w": arrays["w"] + normal(9, 60, 50),
            "head": normal(0, 60, 10 + partition),
        }

    _, lines, arrays = run(step, ["w", "head"], personal="head", uplink="identity()")
    np.testing.assert_allclose(arrays["w"].numpy(), 4 * normal(9, 60, 50), atol=1e-5)
    assert arrays["head"].shape == (60, 50)
    assert lines == []


@pytest.mark.parametrize("names", [["w"], ["w", "sum"]], ids=["new", "placeholder"])
def test_a_recomputed_array_that_repeats_is_no_restart(names: list[str]) -> None:
    """A restart would make clients forget that the array must be lossless."""
    mean = np.mean([normal(i, 60, 50) for i in range(NUM_CLIENTS)], axis=0)
    for num_rounds in 5, 6:
        *_, arrays = run(sums, names, num_rounds, uplink=f"*: {SPARSE}")
        np.testing.assert_allclose(arrays["sum"].numpy(), mean, atol=1e-6)
