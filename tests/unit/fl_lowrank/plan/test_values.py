"""Tests for detecting, from their values, arrays that compression would harm."""

import cProfile
from collections.abc import Iterable

import numpy as np
import pytest

from fl_lowrank.plan import relations, values
from fl_lowrank.plan.facts import ArrayFacts, Patterns
from fl_lowrank.plan.rules import Mode, Reason
from fl_lowrank.plan.uplink import TrainedArrays, UplinkPlanner, UplinkSettings
from fl_lowrank.sampling import Arrays, sample_entries
from tests.support.random_arrays import noise


def lossless_reasons(sent: Arrays, trained: Arrays) -> dict[str, str]:
    """Return the reasons of the arrays that are sent as lossless updates."""
    arrays = TrainedArrays(sent, sent, trained, sent.keys())
    plans = UplinkPlanner(arrays, UplinkSettings(Patterns()), {}).plans
    return {n: p.reason for n, p in plans.items() if p.mode is Mode.LOSSLESS}


def derived_from_others(
    names: Iterable[str], sent: Arrays, trained: Arrays
) -> list[str]:
    found = relations.find_sources(*map(relations.sample_floats, (sent, trained)))
    return [name for name in names if name not in found.get(name, [name])]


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
    return lossless_reasons({"a": a}, {"a": b}).get("a")


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        ([1.0, 1.0], [0.7, 1.3], None),  # the scale of a normalization layer
        ([0.0, 0.0], [0.1, 0.2], None),  # a bias that only grows
        ([1.0, -1.0], [5.0, 5.0], None),  # weights
        ([1.0, 1.0], [1.0, 1.0], None),
        (np.eye(3), [[2.0, 0.5, 0.0], [0.5, 1.0, -0.3], [0.0, -0.3, 1.0]], "symmetric"),
        (
            np.zeros((3, 2, 2)),
            np.arange(1, 4)[:, None, None] * [[[1.0, -0.7], [-0.7, 1.1]]],
            "symmetric",
        ),
        (np.eye(2), [[1.0, -0.5], [0.5, 1.0]], None),  # a rotation
        (np.zeros((4, 1, 1)), np.full((4, 1, 1), -1.0), None),  # a 1x1 convolution
        (np.zeros((0, 3)), np.zeros((0, 3)), None),
    ],
)
def test_covariances_are_detected_by_symmetry(
    old: object, new: object, expected: str | None
) -> None:
    assert reason(old, new) == expected


def test_second_moments_are_detected_with_their_first_moments() -> None:
    zeros = np.zeros((20, 30), np.float32)
    m, v = zeros, zeros
    for step in range(5):
        g = noise(step, m.shape)
        m, v = 0.9 * m + 0.1 * g, 0.999 * v + 0.001 * g * g
    sent = {"w": noise(9, (20, 30)), "m": zeros, "v": zeros, "n": zeros}
    trained = {"w": sent["w"] - 0.01 * m, "m": m, "v": v, "n": zeros}
    assert lossless_reasons(sent, trained) == {"m": Reason.MOMENTS, "v": Reason.MOMENTS}
    growing = {name: np.abs(x) for name, x in trained.items()}
    assert lossless_reasons(sent, growing) == {}
    # A bias that had negative entries before training is not a second moment.
    before, bias = noise(3, (20, 30)), np.abs(noise(4, (20, 30))) + 1.0
    found = lossless_reasons(
        {"w": before, "b": before}, {"w": before + 0.01, "b": bias}
    )
    assert found == {}


def test_mean_and_mean_square_are_detected_by_their_variance() -> None:
    """Mimics statistics of a client's weight trajectory, used to sample networks."""
    path = np.stack([noise(0, (20, 30)) + noise(i, (20, 30), 0.02) for i in (1, 2, 3)])
    trained = {"w": path[-1], "mean": path.mean(0), "sq_mean": (path**2).mean(0)}
    sent = {name: np.zeros_like(x) for name, x in trained.items()}
    assert lossless_reasons(sent, trained) == {"mean": "squares", "sq_mean": "squares"}
    # Normalization scales are near each other's squares, but are unrelated.
    scales = {name: 0.9 + noise(i, (64,), 0.02) for i, name in enumerate("abc")}
    assert (
        lossless_reasons(scales, {name: x + 0.001 for name, x in scales.items()}) == {}
    )


def test_loss_of_small_entries_is_detected_in_arrays_of_wide_range() -> None:
    weights = noise(0, (50, 40))
    sizes = (10 ** np.random.default_rng(1).uniform(-2.5, 2.5, (50, 40))) * weights
    for x, expected in ((weights, False), (sizes, True)):
        decoded = np.where(abs(x) < 0.5 * np.std(x), 0.0, x)
        assert loses_small_entries(x, x - decoded) == expected
    assert not loses_small_entries(sizes, 0.1 * sizes)  # every entry keeps 90%
    assert not loses_small_entries(0 * weights, weights)


def test_covariances_need_not_be_symmetric_to_the_last_bit() -> None:
    x = noise(0, (50, 8)).astype(np.float64)
    covariance = (x * 0.3).T @ (x / 7.0)
    covariance[0, 1] += 1e-6
    assert reason(np.eye(8), covariance) == "symmetric"


def test_rule_names_an_array_unless_it_matches_all_arrays() -> None:
    names = ("adam/v/0", "adam/m/0", "head", "w")
    rules = ("adam/v/*", "hea?", "*", "w")
    assert [*filter(Patterns(rules=rules).is_named, names)] == ["adam/v/0", "head"]
    assert not any(map(Patterns().is_named, names))


def test_number_of_calls_is_linear_in_the_number_of_arrays() -> None:
    """Counts calls, because the time of the pairwise product depends on CPU load."""

    def count_calls(count: int) -> int:
        sent = {str(i): noise(i, (100,)) for i in range(count)}
        trained = {name: np.abs(x) + 1 for name, x in sent.items()}
        with cProfile.Profile() as profile:
            assert not derived_from_others(sent, sent, trained)
            assert lossless_reasons(sent, trained) == {}
        return sum(entry.callcount for entry in profile.getstats())

    count_calls(800)  # warm up the cache of name rules
    assert count_calls(800) < 5 * count_calls(200)  # quadratic growth would be 16x


def test_infinite_arrays_are_detected() -> None:
    sent = {
        "kept": np.ones(6, np.float32),
        "weights": np.zeros(6, np.float32),
        "observed": np.full(6, np.inf, np.float32),
        "diverged": np.ones(6, np.float32),
    }
    trained = {
        "kept": np.ones(6, np.float32),
        "weights": np.full(6, 0.1, np.float32),
        "observed": np.full(6, -3.0, np.float32),
        "diverged": np.full(6, np.nan, np.float32),
    }
    infinite = [n for n in sent if values.is_infinite(sent[n], trained[n])]
    assert infinite == ["observed"]  # a NaN from training is rejected instead


def test_array_derived_from_another_array_is_detected() -> None:
    """A client that picks one of several models may reply under the first's name."""
    names = ("a", "b", "c")
    sent = {name: noise(i, (50, 4)) for i, name in enumerate(names)}
    moved = {name: x + noise(9, x.shape, 0.1) for name, x in sent.items()}
    assert not derived_from_others(names, sent, moved)
    assert not derived_from_others(names, sent, sent)
    swapped = {"a": moved["b"], "b": moved["b"], "c": sent["c"]}
    assert derived_from_others(names, sent, swapped) == ["a"]
    assert not derived_from_others(["a"], {"a": sent["a"]}, swapped)


def test_derived_array_is_detected_despite_a_constant_column() -> None:
    """Mimics the weights of a pixel that is black in all images."""
    sent = {name: noise(i, (256, 784)) for i, name in enumerate("ab")}
    for x in sent.values():
        x[:, 0] = 1.0
    trained = {"a": np.where(sent["b"] == 1.0, 1.0, 1.01 * sent["b"])}
    assert derived_from_others(["a"], sent, trained) == ["a"]


def test_infinite_mask_does_not_hide_a_derived_array_of_its_shape() -> None:
    mask = np.triu(np.full((20, 20), -np.inf, np.float32), 1)
    sent = {"mask": mask, "a": noise(0, mask.shape), "b": noise(1, mask.shape)}
    trained = {"mask": mask, "a": 1.01 * sent["b"], "b": 1.01 * sent["b"]}
    assert derived_from_others(sent, sent, trained) == ["a"]


def test_equal_unchanged_arrays_are_not_derived_from_each_other() -> None:
    """With 26 or more arrays, PyTorch may compute nonzero distances for equal ones."""
    for seed in range(5):
        sent = {str(i): noise(seed, (100,)) for i in range(30)}
        assert not derived_from_others(sent, sent, sent)


@pytest.mark.parametrize("share", [1.0, 0.5, 0.01])
@pytest.mark.parametrize("is_added", [False, True])
def test_variates_arrive_as_they_stand_unless_they_hardly_change(
    share: float, is_added: bool
) -> None:
    x, variate, step = np.random.default_rng(0).normal(size=(3, 20, 30))
    change = share * (step / 0.2 - variate)
    sent = {"w": 10 * x, "c": variate}
    trained = {"w": 10 * x - step, "c": variate + change if is_added else change}
    arrays = TrainedArrays(sent, sent, trained, sent.keys())
    settings = UplinkSettings(Patterns(), allows_deltas=True, shows_variates=True)
    is_steady = is_added and share == 0.01
    assert UplinkPlanner(arrays, settings, {}).is_delta("c") != is_steady


def test_the_deltas_of_tied_weights_are_no_new_variates() -> None:
    x, step = np.random.default_rng(0).normal(size=(2, 20, 30))
    sent, trained = dict.fromkeys("ab", 10 * x), dict.fromkeys("ab", step)
    arrays = TrainedArrays(sent, sent, trained, sent.keys())
    planner = UplinkPlanner(arrays, UplinkSettings(Patterns(), allows_deltas=True), {})
    assert planner.is_delta("a")
    assert planner.is_delta("b")
