from collections.abc import Callable
from itertools import pairwise

import numpy as np
import pytest
import torch
from torch import Tensor

import fl_lowrank as fll
from fl_lowrank.feedback import EF, EF21, EF21SGDM, Dasha, Diana, Feedback, Plain
from simulations.papers.convex.clients import Clients, iterates
from simulations.papers.convex.quadratics import (
    Problem,
    heterogeneous_quadratics,
    logistic_regression,
    ridge_regression,
)


def _ridge() -> Problem:
    rng = np.random.default_rng(0)
    x, y = rng.normal(size=(60, 8)), rng.normal(size=60)
    return ridge_regression(torch.from_numpy(x), torch.from_numpy(y), 6, l2=0.1)


def _logistic() -> Problem:
    rng = np.random.default_rng(0)
    x = torch.from_numpy(rng.normal(size=(60, 8)))
    y = (x[:, 0] + 0.5 * torch.from_numpy(rng.normal(size=60)) > 0).long()
    return logistic_regression(x, y, 6, l2=0.1)


def run_feedback(
    problem: Problem,
    feedback: Feedback,
    compressor: fll.Compressor,
    *,
    step: float,
    num_rounds: int,
    tolerance: float = 0.0,
    seed: int = 0,
) -> list[float]:
    """Return the squared norm of the mean gradient at each iterate.

    The descent stops early once that value is at most ``tolerance``.
    """
    clients = Clients(problem, feedback, compressor, seed=seed)

    def turn(number: int, x: Tensor, gradients: Tensor) -> Tensor:
        return -step * clients.estimate(number, gradients)

    history: list[float] = []
    for _, gradients in iterates(problem, turn, num_rounds):
        history.append(float(gradients.mean(dim=0).square().sum()))
        if history[-1] <= tolerance:
            break
    return history


PROBLEMS = {
    "quadratics": lambda: heterogeneous_quadratics(10, 20, condition=10.0),
    "logistic": _logistic,
}


@pytest.fixture(params=PROBLEMS)
def problem(request: pytest.FixtureRequest) -> Problem:
    return PROBLEMS[request.param]()


def test_stated_smoothness_bounds_the_gradients(problem: Problem) -> None:
    generator = torch.Generator().manual_seed(0)
    for _ in range(50):
        x, y = torch.randn(2, problem.dimension, generator=generator).double()
        change = problem.gradients(x) - problem.gradients(y)
        distance = (x - y).norm()
        assert (change.norm(dim=1) <= problem.local_smoothness * distance).all()
        assert change.mean(dim=0).norm() <= problem.smoothness * distance
    assert problem.smoothness <= problem.local_smoothness.mean() + 1e-12


@pytest.mark.parametrize("make", [*PROBLEMS.values(), _ridge])
def test_gradients_match_finite_differences(make: Callable[[], Problem]) -> None:
    problem = make()
    generator = torch.Generator().manual_seed(0)
    x, change = torch.randn(2, problem.dimension, generator=generator).double()
    change = 1e-5 * change
    rise = problem.loss(x + change) - problem.loss(x - change)
    slope = problem.gradients(x).mean(dim=0) @ change
    assert rise == pytest.approx(2 * float(slope), rel=1e-5)


def test_logistic_gradient_equals_that_of_autograd() -> None:
    x = torch.tensor([[1.0, 2.0], [0.5, -1.0], [-1.0, 0.3], [2.0, 1.0]]).double()
    y = torch.tensor([1, 0, 1, 0])
    problem = logistic_regression(x, y, 2, l2=0.05)
    point = torch.tensor([0.3, -0.7], dtype=torch.float64, requires_grad=True)
    signs = (y * 2 - 1).double()
    loss = torch.log1p(torch.exp(-signs * (x @ point))).mean()
    (expected,) = torch.autograd.grad(loss + 0.025 * point.square().sum(), point)
    found = problem.gradients(point.detach()).mean(dim=0)
    torch.testing.assert_close(found, expected)


@pytest.mark.parametrize(
    ("name", "feedback", "compressor"),
    [
        ("quadratics", EF21(), fll.TopK(fraction=0.25)),
        ("logistic", Diana(), fll.RandK(fraction=0.25)),
        ("quadratics", Dasha(), fll.RandK(fraction=0.25)),
        ("logistic", EF21(), fll.Shrunk(fll.RandK(fraction=0.25))),
        # Its step size is a tenth of EF21's.
        ("quadratics", EF21SGDM(momentum=0.5), fll.TopK(fraction=0.5)),
    ],
    ids=str,
)
def test_feedback_converges_linearly_with_the_theoretical_step_size(
    name: str, feedback: Feedback, compressor: fll.Compressor
) -> None:
    problem = PROBLEMS[name]()
    step = problem.safe_step(feedback, compressor)
    history = run_feedback(
        problem, feedback, compressor, step=step, num_rounds=6000, tolerance=1e-12
    )
    assert history[-1] <= 1e-12
    # Linear convergence: each quarter of the rounds gains about as many digits.
    quarters = np.log10(history)[:: len(history) // 4][:5]
    drops = [a - b for a, b in pairwise(quarters)]
    assert min(drops) > 0.5 * max(drops)


@pytest.mark.parametrize("feedback", [Plain(), EF()])
def test_plain_and_ef_stall_at_an_error_floor(
    problem: Problem, feedback: Feedback
) -> None:
    history = run_feedback(
        problem, feedback, fll.TopK(fraction=0.25), step=0.1, num_rounds=600
    )
    assert history[-1] > 1e-8


def test_identity_equals_gradient_descent(problem: Problem) -> None:
    x = torch.zeros(problem.dimension, dtype=torch.float64)
    expected = []
    for _ in range(20):
        gradient = problem.gradients(x).mean(dim=0)
        expected.append(float(gradient.square().sum()))
        x -= 0.1 * gradient
    for feedback in (Plain(), EF(), EF21()):
        found = run_feedback(problem, feedback, fll.Identity(), step=0.1, num_rounds=19)
        assert found == pytest.approx(expected, rel=1e-9)
