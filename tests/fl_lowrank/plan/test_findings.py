"""Findings: recomputed arrays, the identity of arrays, and the stored form."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np
import torch

from fl_lowrank.compat.plans import convert_findings
from fl_lowrank.flower.arrays import Model as Records
from fl_lowrank.flower.arrays import record_of_views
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
from fl_lowrank.wire.requests import TRAIN, Request

Model = dict[str, np.ndarray]


def find_recomputed_arrays(
    sent: Model, trained: Model, last: Findings
) -> tuple[set[str], Findings]:
    """Plan one update; return its recomputed arrays and its stored findings."""
    arrays = TrainedArrays(sent, sent, trained, sent.keys())
    planner = UplinkPlanner(arrays, UplinkSettings(Patterns()), last)
    found = {n for n, plan in planner.plans.items() if plan.reason is Reason.RECOMPUTED}
    return found, unpack_findings(pack_findings(planner.collect_findings()))


def watch(
    train: Callable[[int, Model], Model], start: Model, num_turns: int = 6
) -> list[set[str]]:
    """Train one client, whose next model is the mean with other clients."""
    state: Findings = {}
    sent, found = start, []
    for turn in range(num_turns):
        trained = train(turn, sent)
        own, state = find_recomputed_arrays(sent, trained, state)
        found.append(own)
        sent = {n: mean(turn, x, trained[n]) for n, x in sent.items()}
    return found


def mean(turn: int, sent: np.ndarray, trained: np.ndarray) -> np.ndarray:
    """Average with three clients that have trained something else."""
    others = noise(1000 + turn, sent.shape, float(np.std(trained - sent)) / 2)
    return (0.75 * sent + 0.25 * trained + others).astype(sent.dtype)


def noise(turn: int, shape: tuple[int, ...], size: float = 1.0) -> np.ndarray:
    drawn = np.random.default_rng(turn).normal(size=shape) * size
    return drawn.astype(np.float32)


def test_weights_that_training_moves_follow() -> None:
    target = noise(100, (30, 20), 3.0)

    def train(turn: int, sent: Model) -> Model:
        w = sent["w"]
        return {"w": w - 0.2 * (w - target) + noise(turn, w.shape, 0.1)}

    assert watch(train, {"w": noise(0, (30, 20))}, 20) == [set()] * 20


def test_noisy_training_that_overshoots_follows() -> None:
    """As the last layer of a client that has few classes, with momentum."""
    target = noise(100, (30, 20))

    def train(turn: int, sent: Model) -> Model:
        w = sent["w"]
        return {"w": w - 1.5 * (w - target) + noise(turn, w.shape)}

    assert watch(train, {"w": noise(0, (30, 20))}, 12) == [set()] * 12


def test_a_layer_that_a_client_keeps_is_its_own() -> None:
    head = noise(100, (30, 20))

    def train(turn: int, sent: Model) -> Model:
        return {"head": head + noise(turn, head.shape, 0.01), "w": sent["w"] + 0.1}

    found = watch(train, {"head": 0 * head, "w": noise(0, (50,))})
    assert found[0] == set()  # nothing to compare with
    assert found[1:] == [{"head"}] * 5


def test_a_layer_is_its_own_whose_first_column_never_moves() -> None:
    """As weights of a pixel that is black in all images."""
    head = noise(100, (256, 784))

    def train(turn: int, sent: Model) -> Model:
        own = head + noise(turn, head.shape, 0.01)
        own[:, 0] = sent["head"][:, 0]
        return {"head": own}

    assert watch(train, {"head": 0 * head})[1:] == [{"head"}] * 5


def test_a_layer_is_its_own_however_little_the_model_moves() -> None:
    """Then all depends on small differences of large products."""
    state: Findings = {}
    for turn in range(2):
        head = noise(100, (30, 20)) + noise(turn, (30, 20), 1e-6)
        sent = noise(101, (30, 20)) + noise(turn + 2, (30, 20), 1e-4)
        own, state = find_recomputed_arrays({"head": sent}, {"head": head}, state)
    assert own == {"head"}


def test_a_layer_stays_its_own_while_nothing_moves() -> None:
    """As prototypes, of which only a few entries change at a time, or none."""
    head, state, found = noise(100, (32,)), {}, []
    for turn in range(60):
        have_come = np.arange(32) < 4 * min(turn, 5)
        sent = {"head": np.where(have_come, noise(101, (32,)), np.float32(0))}
        own, state = find_recomputed_arrays(sent, {"head": head}, state)
        found.append(own)
    assert found[5:] == [{"head"}] * 55


def test_infinite_and_empty_arrays_do_no_harm() -> None:
    start = {"mask": np.full((4, 4), -np.inf, np.float32), "no": np.zeros((0, 3))}
    state: Findings = {}
    for _ in range(2):
        own, state = find_recomputed_arrays(start, start, state)
        assert own == set()
    assert find_recomputed_arrays({}, {}, state) == (set(), {})


def test_an_index_names_another_array_once_the_list_before_it_changes() -> None:
    private, layer = noise(0, (7,)), noise(1, (5, 5))
    before = identify_arrays({"0": private, "1": layer, "2": layer})
    assert identify_arrays({"0": layer, "1": layer})["1"] != before["1"]
    assert identify_arrays({"0": private, "1": layer})["1"] == before["1"]


def test_a_name_keeps_its_identity_until_its_shape_changes() -> None:
    private, layer = noise(0, (7,)), noise(1, (5, 5))
    before = identify_arrays({"private": private, "w": layer})
    assert identify_arrays({"w": layer})["w"] == before["w"]
    assert identify_arrays({"w": private})["w"] != before["w"]


def test_findings_survive_their_stored_form() -> None:
    entries = noise(0, (2, 9)).astype(np.float64)
    findings = {
        "w\nü": Finding(7, Reason.PRUNED, is_delta=True, entries=entries),
        "b": Finding(8, Reason.DEFAULT, is_recomputed=True),
    }
    found = unpack_findings(pack_findings(findings))
    assert found == findings
    np.testing.assert_array_equal(found["w\nü"].entries, entries)
    assert unpack_findings(pack_findings({})) == {}


def test_findings_of_release_0_6_are_converted() -> None:
    model = {"v": noise(0, (3,)), "steps": np.arange(2), "head": noise(1, (2, 2))}
    state = {
        "lossless/before": torch.arange(7.0, dtype=torch.float64),
        "lossless/after": -torch.arange(7.0, dtype=torch.float64),
        "lossless/own": torch.tensor([0.0, 1.0]),
        "positive/v": torch.zeros(1),
    }
    request = Request(TRAIN, bytes(16), 1, (1, 1), 0, 5, 1.0, 1e10)
    found = convert_findings(state, Records({"": record_of_views(model)}), request)
    identities = identify_arrays(model)
    assert found == {
        "v": Finding(identities["v"], Reason.ONE_SIGN),
        "head": Finding(identities["head"], Reason.DEFAULT, is_recomputed=True),
    }
    assert found["head"].entries.tolist() == [[3, 4, 5, 6], [-3, -4, -5, -6]]
