"""Tests for findings: recomputed arrays, array identities and serialization."""

from collections.abc import Callable

import numpy as np
import pytest

from fl_lowrank.plan.facts import Patterns
from fl_lowrank.plan.findings import (
    Finding,
    Findings,
    identify_arrays,
    pack_findings,
    unpack_findings,
)
from fl_lowrank.plan.rules import Reason
from fl_lowrank.plan.uplink import TrainedArrays, UplinkPlanner, UplinkSettings
from tests.support.random_arrays import noise

Model = dict[str, np.ndarray]


def find_recomputed_arrays(
    sent: Model, trained: Model, last: Findings
) -> tuple[set[str], Findings]:
    """Plan one update; return its recomputed arrays and its stored findings."""
    arrays = TrainedArrays(sent, sent, trained, sent.keys())
    planner = UplinkPlanner(arrays, UplinkSettings(Patterns()), last)
    found = {n for n, plan in planner.plans.items() if plan.reason is Reason.RECOMPUTED}
    return found, unpack_findings(pack_findings(planner.collect_findings()))


def recomputed_per_round(
    train: Callable[[int, Model], Model], start: Model, num_rounds: int = 6
) -> list[set[str]]:
    """Simulate one client, and return its recomputed arrays in each round."""
    state: Findings = {}
    sent, found = start, []
    for step in range(num_rounds):
        trained = train(step, sent)
        recomputed, state = find_recomputed_arrays(sent, trained, state)
        found.append(recomputed)
        sent = {n: average_with_others(step, x, trained[n]) for n, x in sent.items()}
    return found


def average_with_others(step: int, sent: np.ndarray, trained: np.ndarray) -> np.ndarray:
    """Average with three other clients, whose updates are random noise."""
    others = noise(1000 + step, sent.shape, float(np.std(trained - sent)) / 2)
    return (0.75 * sent + 0.25 * trained + others).astype(sent.dtype)


def test_trained_weights_are_not_recomputed() -> None:
    target = noise(100, (30, 20), 3.0)

    def train(step: int, sent: Model) -> Model:
        w = sent["w"]
        return {"w": w - 0.2 * (w - target) + noise(step, w.shape, 0.1)}

    assert recomputed_per_round(train, {"w": noise(0, (30, 20))}, 20) == [set()] * 20


def test_overshooting_noisy_weights_are_not_recomputed() -> None:
    """Mimics the last layer of a client with few classes, trained with momentum."""
    target = noise(100, (30, 20))

    def train(step: int, sent: Model) -> Model:
        w = sent["w"]
        return {"w": w - 1.5 * (w - target) + noise(step, w.shape)}

    assert recomputed_per_round(train, {"w": noise(0, (30, 20))}, 12) == [set()] * 12


def test_locally_kept_layer_is_recomputed() -> None:
    head = noise(100, (30, 20))

    def train(step: int, sent: Model) -> Model:
        return {"head": head + noise(step, head.shape, 0.01), "w": sent["w"] + 0.1}

    found = recomputed_per_round(train, {"head": 0 * head, "w": noise(0, (50,))})
    assert found[0] == set()  # no earlier round to compare with
    assert found[1:] == [{"head"}] * 5


def test_recomputed_layer_is_detected_despite_a_constant_column() -> None:
    """Mimics the weights of a pixel that is black in all images."""
    head = noise(100, (256, 784))

    def train(step: int, sent: Model) -> Model:
        recomputed = head + noise(step, head.shape, 0.01)
        recomputed[:, 0] = sent["head"][:, 0]
        return {"head": recomputed}

    assert recomputed_per_round(train, {"head": 0 * head})[1:] == [{"head"}] * 5


def test_recomputed_layer_is_detected_when_the_model_barely_changes() -> None:
    """Detection then depends on small differences between large products."""
    state: Findings = {}
    for step in range(2):
        head = noise(100, (30, 20)) + noise(step, (30, 20), 1e-6)
        sent = noise(101, (30, 20)) + noise(step + 2, (30, 20), 1e-4)
        recomputed, state = find_recomputed_arrays(
            {"head": sent}, {"head": head}, state
        )
    assert recomputed == {"head"}


def test_layer_stays_recomputed_while_the_model_is_constant() -> None:
    """Mimics prototypes, of which few or no entries change in a round."""
    head, state, found = noise(100, (32,)), {}, []
    for step in range(60):
        is_present = np.arange(32) < 4 * min(step, 5)
        sent = {"head": np.where(is_present, noise(101, (32,)), np.float32(0))}
        recomputed, state = find_recomputed_arrays(sent, {"head": head}, state)
        found.append(recomputed)
    assert found[5:] == [{"head"}] * 55


@pytest.mark.parametrize("size", [1e3, 1e20, np.nan])
@pytest.mark.parametrize("steps", [(1,), (3,), (3, 4, 5)])
def test_weights_that_start_again_after_a_diverged_model_are_recomputed_only_then(
    size: float, steps: tuple[int, ...]
) -> None:
    start, state = noise(0, (30, 20)), {}
    w = start
    for step in range(10):
        sent = size * noise(step + 50, w.shape) if step in steps else w
        w = (start if step in steps else w) + noise(step + 1, w.shape, 0.01)
        recomputed, state = find_recomputed_arrays({"w": sent}, {"w": w}, state)
        assert bool(recomputed) == (step in steps and np.isfinite(size))


def test_a_layer_that_is_trained_again_is_released_despite_noise() -> None:
    head = noise(100, (30, 20))

    def train(step: int, sent: Model) -> Model:
        start = head if step < 2 else sent["head"]
        return {"head": start + noise(step, head.shape, 0.1)}

    found = recomputed_per_round(train, {"head": 0 * head}, 12)
    assert (found[1], found[-1]) == ({"head"}, set())


def test_infinite_and_empty_arrays_are_not_recomputed() -> None:
    start = {"mask": np.full((4, 4), -np.inf, np.float32), "no": np.zeros((0, 3))}
    state: Findings = {}
    for _ in range(2):
        recomputed, state = find_recomputed_arrays(start, start, state)
        assert recomputed == set()
    assert find_recomputed_arrays({}, {}, state) == (set(), {})


def test_identity_of_an_index_depends_on_the_preceding_arrays() -> None:
    private, layer = noise(0, (7,)), noise(1, (5, 5))
    before = identify_arrays({"0": private, "1": layer, "2": layer})
    assert identify_arrays({"0": layer, "1": layer})["1"] != before["1"]
    assert identify_arrays({"0": private, "1": layer})["1"] == before["1"]


def test_a_name_keeps_its_identity_until_its_shape_changes() -> None:
    private, layer = noise(0, (7,)), noise(1, (5, 5))
    before = identify_arrays({"private": private, "w": layer})
    assert identify_arrays({"w": layer})["w"] == before["w"]
    assert identify_arrays({"w": private})["w"] != before["w"]


def test_findings_round_trip() -> None:
    entries = noise(0, (2, 9)).astype(np.float64)
    findings = {
        "w\nü": Finding(7, Reason.DELTA, is_delta=True, entries=entries),
        "b": Finding(8, Reason.DEFAULT, is_recomputed=True),
    }
    found = unpack_findings(pack_findings(findings))
    assert found == findings
    np.testing.assert_array_equal(found["w\nü"].entries, entries)
    assert unpack_findings(pack_findings({})) == {}


def test_a_former_reason_counts_as_none() -> None:
    data = pack_findings({"w": Finding(7, Reason.UNEVEN)})
    found = unpack_findings(data.replace(b"uneven", b"pruned"))
    assert found == {"w": Finding(7, Reason.DEFAULT)}
