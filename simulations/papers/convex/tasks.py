"""Convex problems on real datasets, each with its minimum loss."""

import functools
from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor

from ...data import load_dataset
from .quadratics import Problem, logistic_regression, ridge_regression

_NUM_SAMPLES = 4000


@dataclass(frozen=True)
class Task:
    """A problem and the minimum of its loss."""

    problem: Problem
    least: float

    @classmethod
    def of(cls, problem: Problem) -> Task:
        """Find the minimum of a problem with L-BFGS, to about ten digits."""
        from scipy.optimize import minimize  # slow to import

        def value_and_gradient(x: np.ndarray) -> tuple[float, np.ndarray]:
            point = torch.from_numpy(x)
            return problem.loss(point), problem.gradients(point).mean(dim=0).numpy()

        found = minimize(
            value_and_gradient,
            np.zeros(problem.dimension),
            jac=True,
            method="L-BFGS-B",
            options={"maxiter": 5000, "maxcor": 30, "ftol": 1e-15, "gtol": 1e-10},
        )
        return cls(problem, float(found.fun))


@functools.cache
def libsvm(name: str, num_clients: int, seed: int, *, by_label: bool) -> Task:
    """Return logistic regression, L2 0.01, on 4,000 samples of a LIBSVM set."""
    data = load_dataset(name)
    generator = torch.Generator().manual_seed(seed)
    drawn = torch.randperm(len(data.train_y), generator=generator)[:_NUM_SAMPLES]
    return Task.of(
        logistic_regression(
            data.train_x[drawn],
            data.train_y[drawn],
            num_clients,
            l2=0.01,
            by_label=by_label,
        )
    )


@functools.cache
def diabetes(seed: int) -> Task:
    """Return ridge regression on 80% of scikit-learn's diabetes dataset, d = 10."""
    from sklearn.datasets import load_diabetes  # slow to import

    features, targets = load_diabetes(return_X_y=True)
    features, targets = _standardized(features, targets, seed)
    targets = (targets - targets.mean()) / targets.std()
    return Task.of(ridge_regression(features, targets, 1, l2=0.01))


@functools.cache
def breast_cancer(seed: int) -> Task:
    """Return logistic regression, L2 0.01, on 10 features of the breast cancer data."""
    from sklearn.datasets import load_breast_cancer  # slow to import

    features, labels = load_breast_cancer(return_X_y=True)
    num_means = 10  # the other features are their errors and extremes
    features, labels = _standardized(features[:, :num_means], labels, seed)
    return Task.of(logistic_regression(features, labels, 1, l2=0.01))


def _standardized(
    features: np.ndarray, targets: np.ndarray, seed: int
) -> tuple[Tensor, Tensor]:
    """Draw 80% of the samples, and standardize each feature."""
    order = torch.randperm(len(targets), generator=torch.Generator().manual_seed(seed))
    drawn = order[: len(targets) * 4 // 5]
    x, y = torch.from_numpy(features)[drawn], torch.from_numpy(targets)[drawn]
    return (x - x.mean(dim=0)) / x.std(dim=0), y
