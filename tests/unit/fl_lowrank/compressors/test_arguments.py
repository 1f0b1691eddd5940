"""Each argument of each compressor has an effect, in the documented direction."""

import inspect
import re
from collections.abc import Callable

import numpy as np
import pytest
import torch
from flwr.serverapp.strategy import FedAvg

import fl_lowrank as fll
from fl_lowrank.clients import CompressionMod
from fl_lowrank.strategies import Compressed
from fl_lowrank.types import Compressor
from tests.support.compressing import encode, error, send
from tests.support.instances import INSTANCES
from tests.support.matrices import harmonic
from tests.support.small_runs import app_of, record_of, train

#: The singular values decay, and the rows differ in scale.
X = harmonic(64, 48).float() * torch.linspace(10.0, 100.0, 64)[:, None]
IMPORTANCE = {"weights": torch.linspace(1.0, 0.1, X.numel()) ** 2, "age": torch.ones(1)}


def measure_error(compressor: Compressor) -> float:
    return error(X, send(compressor, X))


def measure_error_of_squares(compressor: Compressor) -> float:
    return error(X**2, send(compressor, X**2))


def measure_weighted_error(compressor: Compressor) -> float:
    """Return the error with importance weights that favor the small rows."""
    return error(X, send(compressor, X, state=IMPORTANCE))


def measure_weighted_norm(compressor: Compressor) -> float:
    return float(send(compressor, X, state=IMPORTANCE).norm())


def measure_rank(compressor: Compressor) -> int:
    return int(torch.linalg.matrix_rank(send(compressor, X), rtol=1e-4))


def count_entries(compressor: Compressor) -> int:
    return int(send(compressor, X).count_nonzero())


def count_bytes(compressor: Compressor) -> int:
    return len(fll.pack(encode(compressor, X)))


def count_moved_cells(sketch: Compressor) -> int:
    """Return how many cells differ from those of the default hash."""
    cells = encode(sketch, X).tensor("cells")
    return int((cells != encode(fll.Sketch(k=sketch.k), X).tensor("cells")).sum())


def run_one_client(app, uplink: str, downlink: str | None) -> Compressed:
    inner = FedAvg(fraction_evaluate=0.0, min_train_nodes=1, min_available_nodes=1)
    strategy = Compressed(inner, uplink, feedback="plain", downlink=downlink, seed=0)
    train(strategy, app, num_nodes=1, arrays=record_of(w=X.numpy()), num_rounds=3)
    return strategy


def add_update(arrays, _partition):
    return {"w": arrays["w"] + 0.01 * np.flip(X.numpy())}


def count_gradients(compressor: Compressor) -> int:
    """Return how often a client computes a gradient for its importance weights."""
    calls = []

    def gradient(parameters, _message, _context):
        calls.append(parameters)
        return {"w": parameters["w"] - X}

    app = app_of(add_update, [CompressionMod(gradient=gradient)])
    run_one_client(app, f"w: {compressor}", None)
    return len(calls)


def count_downlink_bytes(compressor: Compressor) -> int:
    strategy = run_one_client(app_of(add_update), "f16()", f"w: {compressor}")
    return strategy.ledger.bytes_of(direction="down")


WEIGHTED = "md_greedy_weighted md_weighted_greedy"
BY_IMPORTANCE = f"md_stochastic md_greedy {WEIGHTED}"
SPARSE = f"topk randk sketch {BY_IMPORTANCE}"
RANKED = "svd rsvd powersgd atomo lowrank_unbiased"
TENSORS = "tucker tensor_train"
STEPPED = "ecsq dither dither_unbiased"
SPHERICAL = "spherical spherical_unbiased"
UNIFORM = "uniform uniform_stochastic"
FINE_AND_COARSE = "f16()", "natural()"
UNBIASED = "qsgd(levels=64)", "qsgd(levels=8)"
#: Compressors, their arguments, two values for the braces, and a quantity that is
#: larger with the second value.
EFFECTS = [
    # Low rank
    (RANKED, "rank={}", (2, 5), measure_rank),
    (RANKED, "ratio={}", (0.1, 0.3), measure_rank),
    (RANKED, "floats={}", (300, 900), measure_rank),
    ("svd rsvd", "energy={}", (0.5, 0.9), measure_rank),
    ("rsvd", "num_iterations=0, oversampling={}", (16, 1), measure_error),
    ("rsvd", "oversampling=0, num_iterations={}", (5, 1), measure_error),
    ("powersgd", "num_iterations={}", (5, 1), measure_error),
    (TENSORS, "rank={}", (6, 2), measure_error),
    (TENSORS, "accuracy={}", (0.4, 0.8), measure_error),
    (TENSORS, "rank=3, order={}", (2, 4), measure_error),
    # Sparsification
    (SPARSE, "fraction={}", (0.1, 0.2), count_entries),
    (SPARSE, "k={}", (10, 20), count_entries),
    ("threshold", "relative={}", (2.0, 1.0), count_entries),
    ("threshold", "value={}", (2.0, 1.0), count_entries),
    ("dct_topk", "fraction={}", (0.2, 0.1), measure_error),
    ("dct_topk", "k={}", (200, 100), measure_error),
    ("dct_topk", "k=10, chunk={}", (8, 16), measure_error),
    ("sketch", "k=30, capacity={}", (0.02, 0.5), count_bytes),
    ("sketch", "fraction=1.0, bits={}", (8, 4), measure_error),
    ("sketch", "k=30, seed={}", (0, 1), count_moved_cells),
    # Importance weights
    (BY_IMPORTANCE, "k=30, refresh={}", (3, 2), count_gradients),
    (BY_IMPORTANCE, "k=30, steps={}", (2, 4), count_gradients),
    ("md_greedy", "k=300, scale={}", ("mean", "paper"), measure_weighted_norm),
    ("md_stochastic", "k=300, scale={}", ("paper", "mean"), measure_weighted_norm),
    (WEIGHTED, "k=300, scale={}", ("paper", "mean"), measure_weighted_norm),
    (WEIGHTED, "fraction=1.0, limit={}", (1.1, 1.9), measure_weighted_error),
    ("md_stochastic", "k=900, uniform={}", (0.9, 0.1), measure_weighted_error),
    # Quantization
    ("sparse_dithering", "nu={}", (0.05, 0.5), measure_error),
    ("sparse_dithering_unbiased", "omega={}", (0.1, 1.0), measure_error),
    (STEPPED, "step={}", (0.5, 1.0), measure_error),
    (STEPPED, "nmse={}", (0.01, 0.1), measure_error),
    (f"eden eden_contractive {UNIFORM}", "bits={}", (4, 2), measure_error),
    ("qsgd natural_dithering", "levels={}", (8, 2), measure_error),
    (f"qsgd terngrad sign nf4 {UNIFORM}", "block={}", (8, 512), measure_error),
    ("nf4", "block=8, double_quant={}", (True, False), count_bytes),
    (SPHERICAL, "block=4, alpha={}", (0.3, 0.6), measure_error),
    (SPHERICAL, "block={}", (6, 2), count_bytes),
    # Bit allocation
    ("waterfill budget", "bytes={}", (1000, 500), measure_error),
    ("budget", "bytes=500, method={}", ("dither", "topk"), measure_error),
    ("waterfill", "ratio={}", (0.2, 0.1), measure_error),
    ("waterfill", "nmse={}", (0.01, 0.1), measure_error),
    ("waterfill", "step={}", (0.5, 1.0), measure_error),
    ("waterfill", "overall={}", (0.5, 1.0), measure_error),
    ("waterfill", "relative={}", (0.5, 1.0), measure_error),
    ("waterfill", "nmse=0.1, bytes={}", (2000, 1000), measure_error),
    ("waterfill", "nmse=0.1, ratio={}", (0.2, 0.1), measure_error),
    ("waterfill", "bytes=300, nmse={}", (0.001, 0.01), measure_error),
    ("waterfill", "bytes=300, nmse=0.001, most={}", (1000, 500), measure_error),
    ("waterfill", "overall=1.0, bytes={}", (2000, 1000), measure_error),
    ("waterfill", "overall=1.0, step=1.0, ratio={}", (0.2, 0.1), measure_error),
    ("waterfill", "overall=1.0, step={}", (0.1, 0.2), measure_error),
    ("waterfill", "step=1.0, overall={}", (0.1, 0.2), measure_error),
    ("waterfill", "overall=1.0, updates={}", (0.5, 0.05), count_downlink_bytes),
    # Combinators
    ("then", "inner=f16(), outer={}", ("topk(k=10)", "topk(k=20)"), count_entries),
    ("then", "outer=svd(rank=20), inner={}", FINE_AND_COARSE, measure_error),
    ("flat rotated root", "inner={}", FINE_AND_COARSE, measure_error),
    ("root", "inner=f16(), floor={}", (0.2, 0.8), measure_error_of_squares),
    ("shrunk", "inner={}", UNBIASED, measure_error),
    ("induced", "unbiased=terngrad(), biased={}", FINE_AND_COARSE, measure_error),
    ("induced", "biased=sign(), unbiased={}", UNBIASED, measure_error),
    ("by_size", "small=sign(), large=f16(), threshold={}", (3072, 3073), measure_error),
    ("by_size", "threshold=9999, large=f16(), small={}", UNBIASED, measure_error),
    ("by_size", "threshold=1, small=f16(), large={}", UNBIASED, measure_error),
]
CASES = [(name, *rest) for names, *rest in EFFECTS for name in names.split()]


def create_compressor(name: str, arguments: str) -> Compressor:
    if name == "then":  # which a spec string writes as `outer >> inner`
        parts = dict(argument.split("=", 1) for argument in arguments.split(", "))
        return fll.parse("{outer} >> {inner}".format(**parts))
    return fll.parse(f"{name}({arguments})")


@pytest.mark.parametrize(
    ("name", "arguments", "values", "measure"),
    CASES,
    ids=[f"{name}({arguments})" for name, arguments, *_ in CASES],
)
def test_an_argument_has_its_effect(
    name: str,
    arguments: str,
    values: tuple[object, object],
    measure: Callable[[Compressor], float],
) -> None:
    first, second = (create_compressor(name, arguments.format(x)) for x in values)
    smaller = measure(first)
    # The margin exceeds rounding errors, and a value's own bytes in a header.
    assert measure(second) > 1.01 * smaller
    assert measure(first) == smaller, "the difference may be due to chance"


def test_the_table_has_every_argument_of_every_compressor() -> None:
    declared = {
        (compressor.name, argument)
        for compressor in INSTANCES
        for argument in inspect.signature(type(compressor)).parameters
    }
    varied = {(name, re.search(r"(\w+)={}", text)[1]) for name, text, *_ in CASES}
    assert varied == declared, "each argument needs a row in EFFECTS"
