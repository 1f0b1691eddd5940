"""Tests for detecting the ranges that clients clamp their weights to."""

import math

import numpy as np
import pytest

from fl_lowrank.errors import WireError
from fl_lowrank.model.ranges import UNBOUNDED, detect_clamp_range, enclosing_range
from fl_lowrank.wire.manifest import Manifest

WEIGHTS = np.random.default_rng(0).normal(size=(300, 100)).astype(np.float32)


@pytest.mark.parametrize(
    ("x", "expected"),
    [
        (WEIGHTS, UNBOUNDED),
        (np.abs(WEIGHTS) + 0.1, UNBOUNDED),  # positive by chance, not clamped
        (WEIGHTS.clip(0.0), (0.0, math.inf)),
        (
            np.append(np.abs(WEIGHTS), np.zeros(1)),
            (0.0, math.inf),
        ),  # a single zero is enough
        (WEIGHTS.clip(-0.5, 1.0), (-0.5, 1.0)),
        (-WEIGHTS.clip(0.0), (-math.inf, 0.0)),
        (np.zeros(5), (0.0, 0.0)),
        (np.full((), 2.0), UNBOUNDED),
        (np.zeros((0, 3)), UNBOUNDED),
    ],
)
def test_clamp_range_is_detected_from_the_extreme_values(
    x: np.ndarray, expected: tuple[float, float]
) -> None:
    assert detect_clamp_range(x) == expected


def test_enclosing_range_covers_the_ranges_of_all_clients() -> None:
    assert enclosing_range([(0.0, 1.0), (-0.5, math.inf)]) == (-0.5, math.inf)


def test_manifest_round_trips_ranges_and_rejects_invalid_ones() -> None:
    sent = Manifest(ranges={"w": (0.0, math.inf), "v": (-0.1, 0.3)})
    assert Manifest.unpack(sent.pack()) == sent
    with pytest.raises(WireError, match="invalid range from"):
        Manifest.unpack(Manifest(ranges={"w": (1.0, 0.0)}).pack())


def test_a_bound_counts_only_if_training_moved_a_value_onto_it() -> None:
    quantized = WEIGHTS.round().clip(-2.0, 2.0)
    assert detect_clamp_range(quantized, before=quantized) == UNBOUNDED
    decayed = (1.0 - 1e-5) * quantized
    assert detect_clamp_range(decayed, before=quantized) == UNBOUNDED
    assert detect_clamp_range(quantized.clip(-1.0), before=quantized) == (
        -1.0,
        math.inf,
    )
    assert detect_clamp_range(WEIGHTS.clip(0.0), before=WEIGHTS.clip(0.0)) == (
        0.0,
        math.inf,
    )
