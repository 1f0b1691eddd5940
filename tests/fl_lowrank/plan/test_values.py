"""Arrays that compression would spoil are found by their numbers."""

from __future__ import annotations

import cProfile
from collections.abc import Iterable

import numpy as np
import pytest

from fl_lowrank.plan import relations, values
from fl_lowrank.plan.facts import ArrayFacts, Patterns
from fl_lowrank.plan.rules import Mode, Reason
from fl_lowrank.plan.uplink import TrainedArrays, UplinkPlanner, UplinkSettings
from fl_lowrank.sampling import Arrays, sample_entries
from tests.fl_lowrank.plan.test_findings import noise


def statistics(sent: Arrays, trained: Arrays) -> dict[str, str]:
    """Return the reasons of the arrays that are sent as lossless updates."""
    arrays = TrainedArrays(sent, sent, trained, sent.keys())
    plans = UplinkPlanner(arrays, UplinkSettings(Patterns()), {}).plans
    return {n: p.reason for n, p in plans.items() if p.mode is Mode.LOSSLESS}


def of_others(names: Iterable[str], sent: Arrays, trained: Arrays) -> list[str]:
    found = relations.find_sources(*map(relations.sample_floats, (sent, trained)))
    return [name for name in names if name not in found.get(name, [name])]


def is_mask_or_pruned(old: np.ndarray, new: np.ndarray) -> bool:
    return values.is_changed_mask(old, new) or values.is_newly_pruned(old, new)


def loses_small_entries(x: np.ndarray, error: np.ndarray) -> bool:
    facts = ArrayFacts(
        *("w", True, Patterns()),
        values=x,
        is_named=False,
        decode=lambda: x - error,
        sample_error=lambda: sample_entries(error),
    )
    return values.loses_small_entries(facts)


def reason(old: object, new: object) -> str | None:
    a, b = (np.asarray(x, np.float32) for x in (old, new))
    return statistics({"a": a}, {"a": b}).get("a")


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        ([1.0, 1.0], [0.7, 1.3], None),  # the scale of a normalisation layer
        ([0.0, 0.0], [0.1, 0.2], None),  # a bias that only grows
        ([1.0, -1.0], [5.0, 5.0], None),  # weights
        ([1.0, 1.0], [1.0, 1.0], None),
        (np.eye(3), [[2.0, 0.5, 0.0], [0.5, 1.0, -0.3], [0.0, -0.3, 1.0]], "symmetric"),
        (
            np.zeros((3, 2, 2)),
            np.tile([[1.0, -0.5], [-0.5, 1.0]], (3, 1, 1)),
            "symmetric",
        ),
        (np.eye(2), [[1.0, -0.5], [0.5, 1.0]], None),  # a rotation
        (np.zeros((4, 1, 1)), np.full((4, 1, 1), -1.0), None),  # a 1x1 convolution
        (np.zeros((0, 3)), np.zeros((0, 3)), None),
    ],
)
def test_covariances_are_known_by_their_symmetry(
    old: object, new: object, expected: str | None
) -> None:
    assert reason(old, new) == expected


def test_second_moments_are_known_by_the_first_ones_beside_them() -> None:
    zeros = np.zeros((20, 30), np.float32)
    m, v = zeros, zeros
    for step in range(5):
        g = noise(step, m.shape)
        m, v = 0.9 * m + 0.1 * g, 0.999 * v + 0.001 * g * g
    sent = {"w": noise(9, (20, 30)), "m": zeros, "v": zeros, "n": zeros}
    trained = {"w": sent["w"] - 0.01 * m, "m": m, "v": v, "n": zeros}
    assert statistics(sent, trained) == {"m": Reason.MOMENTS, "v": Reason.MOMENTS}
    growing = {name: np.abs(x) for name, x in trained.items()}
    assert statistics(sent, growing) == {}
    # The bias of a normalisation layer, which was below zero, is none.
    before, bias = noise(3, (20, 30)), np.abs(noise(4, (20, 30))) + 1.0
    found = statistics({"w": before, "b": before}, {"w": before + 0.01, "b": bias})
    assert found == {}


def test_means_and_mean_squares_of_the_same_numbers_are_known_by_their_difference() -> (
    None
):
    """As of the weights that a client passes through, to draw networks from."""
    path = np.stack([noise(0, (20, 30)) + noise(i, (20, 30), 0.02) for i in (1, 2, 3)])
    trained = {"w": path[-1], "mean": path.mean(0), "sq_mean": (path**2).mean(0)}
    sent = {name: np.zeros_like(x) for name, x in trained.items()}
    assert statistics(sent, trained) == {"mean": "squares", "sq_mean": "squares"}
    # Weights of normalisation layers are no squares of each other, though they could.
    scales = {name: 0.9 + noise(i, (64,), 0.02) for i, name in enumerate("abc")}
    assert statistics(scales, {name: x + 0.001 for name, x in scales.items()}) == {}


def test_arrays_are_uneven_whose_small_numbers_the_other_end_lacks() -> None:
    weights = noise(0, (50, 40))
    sizes = (10 ** np.random.default_rng(1).uniform(-2.5, 2.5, (50, 40))) * weights
    for x, expected in ((weights, False), (sizes, True)):
        arrives = np.where(abs(x) < 0.5 * np.std(x), 0.0, x)
        assert loses_small_entries(x, x - arrives) == expected
    assert not loses_small_entries(sizes, 0.1 * sizes)  # nearly all is there
    assert not loses_small_entries(0 * weights, weights)


def test_covariances_need_not_be_symmetric_to_the_last_bit() -> None:
    x = noise(0, (50, 8)).astype(np.float64)
    covariance = (x * 0.3).T @ (x / 7.0)
    covariance[0, 1] += 1e-6
    assert reason(np.eye(8), covariance) == "symmetric"


def test_a_rule_names_an_array_unless_it_fits_all() -> None:
    names = ("adam/v/0", "adam/m/0", "head", "w")
    rules = ("adam/v/*", "hea?", "*", "w")
    assert [*filter(Patterns(rules=rules).is_named, names)] == ["adam/v/0", "head"]
    assert not any(map(Patterns().is_named, names))


def test_calls_grow_with_the_arrays_and_not_with_their_pairs() -> None:
    """Pairs are compared in one matrix product; its time depends on the CPU's load."""

    def count_calls(count: int) -> int:
        sent = {str(i): noise(i, (100,)) for i in range(count)}
        trained = {name: np.abs(x) + 1 for name, x in sent.items()}
        with cProfile.Profile() as profile:
            assert not any(is_mask_or_pruned(sent[n], trained[n]) for n in sent)
            assert not of_others(sent, sent, trained)
            assert statistics(sent, trained) == {}
        return sum(entry.callcount for entry in profile.getstats())

    count_calls(800)  # fills the cache of the rules on names
    assert count_calls(800) < 5 * count_calls(200)  # pairs would need 16 times as many


def test_masks_and_infinite_arrays_are_no_updates() -> None:
    sent = {
        "pruned": np.ones(6, np.float32),
        "kept": np.ones(6, np.float32),
        "weights": np.zeros(6, np.float32),
        "observed": np.full(6, np.inf, np.float32),
        "diverged": np.ones(6, np.float32),
    }
    trained = {
        "pruned": np.array([1, 0, 1, 0, 0, 1], np.float32),
        "kept": np.ones(6, np.float32),
        "weights": np.full(6, 0.1, np.float32),
        "observed": np.full(6, -3.0, np.float32),
        "diverged": np.full(6, np.nan, np.float32),
    }
    assert [n for n in sent if is_mask_or_pruned(sent[n], trained[n])] == ["pruned"]
    infinite = [n for n in sent if values.is_infinite(sent[n], trained[n])]
    assert infinite == ["observed"]  # a NaN that training has made is refused


def test_a_model_that_comes_from_another_one_is_no_update() -> None:
    """Clients that choose among models may answer under the name of the first."""
    names = ("a", "b", "c")
    sent = {name: noise(i, (50, 4)) for i, name in enumerate(names)}
    moved = {name: x + noise(9, x.shape, 0.1) for name, x in sent.items()}
    assert not of_others(names, sent, moved)
    assert not of_others(names, sent, sent)
    swapped = {"a": moved["b"], "b": moved["b"], "c": sent["c"]}
    assert of_others(names, sent, swapped) == ["a"]
    assert not of_others(["a"], {"a": sent["a"]}, swapped)


def test_a_layer_comes_from_another_one_though_its_first_column_never_moves() -> None:
    """As weights of a pixel that is black in all images."""
    sent = {name: noise(i, (256, 784)) for i, name in enumerate("ab")}
    for x in sent.values():
        x[:, 0] = 1.0
    trained = {"a": np.where(sent["b"] == 1.0, 1.0, 1.01 * sent["b"])}
    assert of_others(["a"], sent, trained) == ["a"]


def test_a_mask_of_infinite_numbers_is_near_to_no_layer() -> None:
    """Layers of its shape are still told apart."""
    mask = np.triu(np.full((20, 20), -np.inf, np.float32), 1)
    sent = {"mask": mask, "a": noise(0, mask.shape), "b": noise(1, mask.shape)}
    trained = {"mask": mask, "a": 1.01 * sent["b"], "b": 1.01 * sent["b"]}
    assert of_others(sent, sent, trained) == ["a"]


def test_many_equal_layers_that_stay_as_they_are_come_from_no_other_one() -> None:
    """From 26 arrays on, torch may find distances between equal ones."""
    for turn in range(5):
        sent = {str(i): noise(turn, (100,)) for i in range(30)}
        assert not of_others(sent, sent, sent)


def test_what_a_client_has_pruned_is_no_update() -> None:
    sent = noise(0, (50, 4))
    pruned = np.where(np.abs(sent) < 0.3, np.float32(0), sent)
    assert is_mask_or_pruned(sent, pruned)
    assert not is_mask_or_pruned(pruned, pruned)
    assert not is_mask_or_pruned(pruned, sent)  # it grows again
