"""Tests that compressors reject invalid settings, and say what they expected."""

from itertools import product
from math import inf, nan

import pytest

import fl_lowrank as fll
from fl_lowrank.errors import SettingError

DITHERS = "dither dither_unbiased"
SPARSIFIERS = "topk randk dct_topk md_greedy sketch"
SPHERICAL = "spherical spherical_unbiased"
TENSORS = "tucker tensor_train"
UNIFORM = "uniform uniform_stochastic"
#: Compressors, their settings, values for the braces, and what the error expects.
CASES = [
    (SPARSIFIERS, "{}", ["", "k=3, fraction=0.1"], "either fraction or k"),
    (SPARSIFIERS, "fraction={}", [0, 1.01, 1.5, "1e999", 10**400], "fraction in"),
    (SPARSIFIERS, "k={}", [0, -9], "k of at least 1"),
    ("dct_topk", "k=1, chunk={}", [1, 257], "a chunk of 2 to 256"),
    ("md_greedy", "k=1, scale={}", ['"slides"'], "scale mean or paper"),
    ("md_greedy", "k=1, {}", ["refresh=0", "steps=1"], "refresh of 1 to"),
    ("md_greedy_weighted", "k=1, limit={}", [0.9], "limit of at least 1"),
    ("md_stochastic", "k=1, uniform={}", [0.0, 1.5], "uniform in"),
    ("threshold", "{}", ["", "relative=1.0, value=1.0"], "either relative or"),
    ("threshold", "relative={}", [0.0, -1.0, nan], "either relative or"),
    ("threshold", "value={}", ["1e999"], "either relative or"),
    ("sketch", "fraction=0.1, capacity={}", [0.05], ".*at least the fraction 0.1"),
    ("sketch", "k=3, capacity={}", [0.0, 100.0, nan], "a capacity in"),
    ("sketch", "k=3, bits={}", [0, 33], "1 to 32 bits"),
    ("sketch", "k=3, seed={}", [-1, 1 << 63], "a seed in"),
    ("svd", "rank=2, energy={}", [0.5], "one of rank, ratio, floats, energy, f"),
    ("powersgd", "ratio=0.1, floats={}", [9], ".*found ratio=0.1 and floats=9"),
    (f"svd atomo {TENSORS}", "rank={}", [0], "a rank of at least 1, found 0"),
    ("svd rsvd", "energy={}", [0.0, 1.0], r"an energy in \(0, 1\), found {}"),
    ("svd atomo", "ratio={}", [0.0, 1.5], r"a ratio in \(0, 1\], found {}"),
    ("lowrank_unbiased", "floats={}", [0], "floats of at least 1, found 0"),
    ("rsvd", "oversampling={}", [-1], "oversampling"),
    ("rsvd", "num_iterations={}", [10**9], ".*num_iterations"),
    ("powersgd", "num_iterations={}", [0, 10**9], "num_iterations"),
    (TENSORS, "{}", ["", "rank=2, accuracy=0.5"], "either rank or accuracy"),
    (TENSORS, "accuracy={}", [1.0, 1e-7], r"an accuracy in \[1e-06, 1\), found {}"),
    (TENSORS, "rank=2, order={}", [1], "an order of at least 2, found 1"),
    (f"ecsq {DITHERS}", "{}", ["", "step=1.0, nmse=0.1"], "either step or nmse"),
    (f"ecsq {DITHERS}", "step={}", [0.0, -1.0, 1e-9, 1e9, inf, nan], "step in"),
    (f"ecsq {DITHERS}", "nmse={}", [0.0, -1.0, 1e-9, 1e9, nan], "nmse in"),
    ("ecsq dither", "nmse={}", [1.0], "nmse in"),
    ("eden eden_contractive", "bits={}", [0.0, -1.0, 8.01, inf, nan], "bits in"),
    ("natural_dithering", "levels={}", [0, -2, 65], "1 to 64"),
    ("nf4", "block={}", [-1, 0, 4097], "a block of 1 to 4096"),
    ("qsgd", "levels={}", [0, -1, 1 << 17], "1 to 65536 levels"),
    (f"qsgd terngrad sign {UNIFORM}", "block={}", [0, -1], "a block"),
    (UNIFORM, "bits={}", [0, 17, -3], "1 to 16"),
    ("sparse_dithering", "nu={}", [0, 1, -1.0, 1e-300, nan], "nu in"),
    ("sparse_dithering_unbiased", "omega={}", [0, -1.0, "1e999", nan], "omega"),
    (SPHERICAL, "alpha={}", [0.0, 0.005, 1.0, -1.0, nan], "alpha in"),
    (SPHERICAL, "block={}", [1, 0, 65, -3, 10**30], "a block of"),
    ("by_size", "threshold={}, small=f16(), large=f16()", [-1], "a threshold of"),
]


@pytest.mark.parametrize(("names", "settings", "values", "expected"), CASES)
def test_invalid_settings_are_rejected(
    names: str, settings: str, values: list[object], expected: str
) -> None:
    for name, value in product(names.split(), values):
        message = f"{name}: expected {expected.format(value)}"
        with pytest.raises(SettingError, match=message):
            fll.parse(f"{name}({settings.format(value)})")
