"""Tests of `Svd`, `Rsvd` and `PowerSgd`: optimality, tight bounds, bad warm starts."""

from itertools import pairwise

import pytest
import torch

import fl_lowrank as fll
from fl_lowrank import Contractive, Exact, PowerSgd, Rsvd, Svd
from fl_lowrank.numerics.linalg import orthonormal
from fl_lowrank.types import Compressor, State
from tests.support.compressing import encode, error, moments, send
from tests.support.matrices import METHODS, harmonic, spectrum


@pytest.mark.parametrize("shape", [(32, 32), (20, 48), (48, 20), (200, 9), (9, 200)])
def test_svd_bound_is_attained_by_a_flat_spectrum(shape: tuple[int, int]) -> None:
    x = spectrum(torch.ones(min(shape), dtype=torch.float64), *shape)
    for rank in (1, 4):
        expected = 1 - rank / min(shape)
        assert error(x, send(Svd(rank), x)) == pytest.approx(expected, abs=1e-9)
        assert Svd(rank).guarantee(shape) == Contractive(rank / min(shape))


@pytest.mark.parametrize("shape", [(32, 32), (20, 48), (48, 20)])
def test_svd_is_the_optimal_approximation(shape: tuple[int, int]) -> None:
    x = fll.rng.stream(31).normal(*shape).to(torch.float64)
    values = torch.linalg.svdvals(x)
    best = float((values[4:] ** 2).sum() / (values**2).sum())
    assert error(x, send(Svd(4), x)) == pytest.approx(best, abs=1e-9)
    for other in METHODS:
        assert error(x, send(other, x)) >= best - 1e-9


@pytest.mark.parametrize(
    "compressor", [PowerSgd(4), Rsvd(4, oversampling=0, num_iterations=0)], ids=str
)
@pytest.mark.parametrize(
    "shape", [pytest.param((32, 32), id="square"), (20, 48), (48, 20)]
)
def test_random_start_attains_the_bound_on_a_flat_spectrum(
    compressor: Compressor, shape: tuple[int, int]
) -> None:
    """The expected error is exactly 1 - r / min(m, n); 100 draws at 5 sigma."""
    x = spectrum(torch.ones(min(shape), dtype=torch.float64), *shape)
    mean, sigma = moments(compressor, x, 100)
    assert mean == pytest.approx(1 - 4 / min(shape), abs=5 * sigma + 1e-9)


def test_rsvd_is_near_optimal() -> None:
    x = harmonic(60, 48)
    best = error(x, send(Svd(6), x))
    assert error(x, send(Rsvd(6), x)) <= 1.02 * best
    assert error(x, send(Rsvd(6, num_iterations=3), x)) <= 1.001 * best


@pytest.mark.parametrize("num_iterations", [1, 2, 5])
def test_powersgd_matches_subspace_iteration(num_iterations: int) -> None:
    x = harmonic(60, 48)
    start = fll.rng.stream(39).normal(48, 4)
    power = torch.linalg.matrix_power(x @ x.T, num_iterations - 1)
    basis = torch.linalg.qr(power @ x @ start.double()).Q
    y = send(PowerSgd(4, num_iterations), x, state={"right": start})
    torch.testing.assert_close(y, basis @ basis.T @ x)


def test_powersgd_balances_its_factors_after_a_cold_and_a_warm_start() -> None:
    """A chained quantizer has a larger error on unbalanced factors."""
    x = harmonic(60, 48)
    state: State = {}
    for round_ in range(2):
        left, right, state = PowerSgd(4).factorise(x, 4, state, fll.rng.stream(round_))
        singular_values = torch.linalg.svdvals(left @ right.T)[:4]
        for factor in (left, right):
            torch.testing.assert_close(factor.T @ factor, singular_values.diag())


def test_warm_started_powersgd_converges_to_the_optimum() -> None:
    x = harmonic(60, 48)
    best = error(x, send(Svd(6), x))
    c = PowerSgd(6)
    state: State = c.init((60, 48))
    errors = []
    for round_ in range(30):
        payload, state = c.encode(x, state, fll.rng.stream(round_))
        errors.append(error(x, fll.decode(payload)))
    assert errors[0] > 1.5 * best
    assert errors[29] <= 1.03 * best
    assert all(after <= before + 1e-9 for before, after in pairwise(errors))


@pytest.mark.parametrize(
    "shape", [pytest.param((32, 32), id="square"), (20, 48), (48, 20)]
)
@pytest.mark.parametrize("num_iterations", [1, 3])
def test_powersgd_replaces_a_stale_warm_start(
    shape: tuple[int, int], num_iterations: int
) -> None:
    """A warm start that is orthogonal to all rows of the input would send nothing."""
    m, n = shape
    basis = orthonormal(fll.rng.stream(32).normal(n, n).to(torch.float64))
    seen = fll.rng.stream(33).normal(m, n // 2).to(torch.float64) @ basis[:, : n // 2].T
    rest = n - n // 2
    unseen = fll.rng.stream(34).normal(m, rest).to(torch.float64) @ basis[:, -rest:].T
    c = PowerSgd(4, num_iterations)
    _, state = c.encode(seen, c.init(shape), fll.rng.stream(0))
    state = {"right": state["right"].double() @ torch.eye(4, dtype=torch.float64)}
    state["right"] -= basis[:, -rest:] @ (basis[:, -rest:].T @ state["right"])
    assert float((unseen @ state["right"]).norm()) < 1e-6
    share = 4 / min(shape)
    errors = [
        error(unseen, fll.decode(c.encode(unseen, state, fll.rng.stream(i))[0]))
        for i in range(50)
    ]
    assert sum(errors) / 50 <= 1 - share


def test_powersgd_replaces_a_warm_start_along_a_minor_singular_vector() -> None:
    """Power iteration would never leave that vector, and so lose nearly all of x."""
    x = torch.diag(torch.tensor([1.0, 1000.0] + [0.0] * 18))
    y = send(PowerSgd(1), x, state={"right": torch.eye(20, 1)})
    assert error(x, y) < 0.01


@pytest.mark.parametrize("shape", [(4, 40), (40, 4)], ids=["wide", "tall"])
def test_a_warm_start_must_meet_the_bound_of_the_shorter_side(shape) -> None:
    """This start keeps 1/17 of the energy: less than 1/4, but more than 1/40."""
    x = torch.zeros(shape)
    x[0, 0], x[1, 1] = 1.0, 4.0
    y = send(PowerSgd(1), x, state={"right": torch.eye(shape[1], 1)})
    assert error(x, y) <= 1 - 1 / 4


@pytest.mark.parametrize("bad", ["zeros", "huge", "rank one", "tiny"])
def test_powersgd_keeps_its_bound_with_a_degenerate_warm_start(bad: str) -> None:
    x = harmonic(40, 24).to(torch.float32)
    start = fll.rng.stream(35).normal(24, 4)
    if bad == "zeros":
        start.zero_()
    if bad == "huge":
        start *= 1e30
    if bad == "rank one":
        start = start[:, :1].repeat(1, 4)
    if bad == "tiny":
        start *= 1e-38
    payload, state = PowerSgd(4).encode(x, {"right": start}, fll.rng.stream(0))
    assert error(x, fll.decode(payload)) <= 1 - 4 / 24
    assert bool(torch.isfinite(state["right"]).all())


@pytest.mark.parametrize("compressor", METHODS, ids=str)
@pytest.mark.parametrize("shape", [(32, 32), (20, 48), (48, 20)])
def test_low_rank_matrices_are_sent_exactly(
    compressor: Compressor, shape: tuple[int, int]
) -> None:
    for rank in (0, 1, 3, 4):
        x = spectrum(torch.ones(rank, dtype=torch.float64), *shape)
        y = send(compressor, x)
        assert torch.allclose(x, y, atol=1e-9), rank


@pytest.mark.parametrize("compressor", METHODS, ids=str)
def test_zero_rows_and_columns_stay_zero(compressor: Compressor) -> None:
    x = harmonic(40, 30)
    x[::3] = 0
    x[:, 5:20] = 0
    y = send(compressor, x)
    assert float(y[::3].abs().max()) < 1e-12
    assert float(y[:, 5:20].abs().max()) < 1e-12


@pytest.mark.parametrize("compressor", METHODS, ids=str)
@pytest.mark.parametrize(
    "shape", [(1000, 10), (10, 1000), pytest.param((16, 3, 5, 5), id="convolution")]
)
def test_bound_holds_for_tall_wide_and_convolution_shapes(
    compressor: Compressor, shape: tuple[int, ...]
) -> None:
    """The mean error of 20 draws is many standard errors below the bound."""
    x = fll.rng.stream(36).normal(*shape)
    x[0] *= 10
    share = 4 / min(shape[0], x[0].numel())
    assert moments(compressor, x, 20)[0] <= 1 - share


@pytest.mark.parametrize("compressor", METHODS, ids=str)
@pytest.mark.parametrize("shape", [(), (0,), (1009,), (1, 50), (6, 6), (3, 0)])
def test_tensor_is_sent_dense_if_factors_are_not_smaller(
    compressor: Compressor, shape: tuple[int, ...]
) -> None:
    x = fll.rng.stream(37).normal(*shape)
    assert compressor.guarantee(shape) == Exact()
    assert compressor.init(shape) == {}
    assert torch.equal(send(compressor, x), x)


def test_accumulated_factors_equal_the_sum_of_decoded_matrices() -> None:
    xs = [fll.rng.stream(38, i).normal(40, 24) for i in range(5)]
    payloads = [encode(Svd(2), x) for x in xs]
    weights = [0.1, -1.0, 2.0, 0.0, 1.0]
    out = torch.ones(40, 24, dtype=torch.float64)
    fll.accumulate(payloads, weights, out)
    expected = 1.0 + sum(
        w * fll.decode(p).double() for w, p in zip(weights, payloads, strict=True)
    )
    assert torch.allclose(out, torch.as_tensor(expected), atol=1e-5)
