"""Tests for distinguishing rounding to a client's dtype from training updates."""

import numpy as np
import torch

from fl_lowrank.model.precision import undo_rounding

WEIGHTS = np.random.default_rng(0).normal(size=100).astype(np.float32)


def to_bfloat16(x: np.ndarray) -> np.ndarray:
    return torch.tensor(x).bfloat16().float().numpy()


def test_only_values_that_were_merely_rounded_are_restored() -> None:
    trained = to_bfloat16(WEIGHTS)
    trained[:10] = 4.0
    restored = undo_rounding({"w": WEIGHTS}, {"w": trained}, ["w"])["w"]
    assert restored.tolist() == [4.0] * 10 + WEIGHTS[10:].tolist()


def test_dtype_detected_in_one_array_also_applies_to_a_scalar() -> None:
    received = {"w": WEIGHTS, "scale": np.array(1.001, np.float32)}
    trained = {name: to_bfloat16(x) for name, x in received.items()}
    assert undo_rounding(received, trained, received)["scale"] == received["scale"]


def test_training_onto_round_values_counts_as_an_update() -> None:
    target = np.arange(100, dtype=np.float32)
    assert undo_rounding({"w": target * np.float32(1.001)}, {"w": target}, ["w"]) == {}


def test_training_in_full_precision_is_left_alone() -> None:
    trained = WEIGHTS * np.float32(1.0001)
    assert undo_rounding({"w": WEIGHTS}, {"w": trained}, ["w"]) == {}


def test_a_frozen_array_of_half_precision_values_does_not_undo_pruning() -> None:
    frozen = WEIGHTS.astype(np.float16).astype(np.float32)
    received = {"w": frozen, "mask": np.array([1e-12, 1.0], np.float32)}
    trained = {"w": frozen, "mask": np.array([0.0, 1.0], np.float32)}
    assert undo_rounding(received, trained, received) == {}
