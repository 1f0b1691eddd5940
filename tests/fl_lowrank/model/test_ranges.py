"""What clients clamp is told from what merely has a least number."""

from __future__ import annotations

import math

import numpy as np
import pytest

from fl_lowrank.errors import WireError
from fl_lowrank.model.ranges import UNBOUNDED, detect_clamp_range, enclosing_range
from fl_lowrank.wire.manifest import Manifest

DRAWN = np.random.default_rng(0).normal(size=(300, 100)).astype(np.float32)


@pytest.mark.parametrize(
    ("x", "expected"),
    [
        (DRAWN, UNBOUNDED),
        (np.abs(DRAWN) + 0.1, UNBOUNDED),  # a scale, which training may lead anywhere
        (DRAWN.clip(0.0), (0.0, math.inf)),
        (np.append(np.abs(DRAWN), 0.0), (0.0, math.inf)),  # though a single one is 0
        (DRAWN.clip(-0.5, 1.0), (-0.5, 1.0)),
        (-DRAWN.clip(0.0), (-math.inf, 0.0)),
        (np.zeros(5), (0.0, 0.0)),
        (np.full((), 2.0), UNBOUNDED),
        (np.zeros((0, 3)), UNBOUNDED),
    ],
)
def test_ranges_are_found_by_the_numbers_at_their_ends(
    x: np.ndarray, expected: tuple[float, float]
) -> None:
    assert detect_clamp_range(x) == expected


def test_a_mean_may_be_wherever_a_client_is() -> None:
    assert enclosing_range([(0.0, 1.0), (-0.5, math.inf)]) == (-0.5, math.inf)


def test_a_reply_names_them() -> None:
    sent = Manifest(ranges={"w": (0.0, math.inf), "v": (-0.1, 0.3)})
    assert Manifest.unpack(sent.pack()) == sent
    with pytest.raises(WireError, match="invalid range from"):
        Manifest.unpack(Manifest(ranges={"w": (1.0, 0.0)}).pack())


def test_a_bound_counts_only_if_training_moved_a_value_onto_it() -> None:
    quantized = DRAWN.round().clip(-2.0, 2.0)
    assert detect_clamp_range(quantized, before=quantized) == UNBOUNDED
    assert detect_clamp_range(quantized.clip(-1.0), before=quantized) == (
        -1.0,
        math.inf,
    )
    assert detect_clamp_range(DRAWN.clip(0.0), before=DRAWN.clip(0.0)) == (
        0.0,
        math.inf,
    )
