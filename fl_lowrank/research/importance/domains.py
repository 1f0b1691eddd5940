"""Feasible sets for importance weights, each with its descent step."""

import math
from abc import ABC, abstractmethod
from dataclasses import dataclass

import torch
from torch import Tensor

from ...errors import SettingError

#: Initial weights are raised to this fraction of the mean, so that they can grow.
FLOOR = 1e-3


class Domain(ABC):
    """A feasible set of weights, and its descent step.

    A *point* is the domain's internal representation of the weights, a flat tensor.
    """

    @abstractmethod
    def enter(self, weights: Tensor) -> Tensor:
        """Map arbitrary weights, even infeasible ones, to a point of the domain."""

    @abstractmethod
    def weights(self, point: Tensor) -> Tensor:
        """Return the weights that a point represents."""

    @abstractmethod
    def move(self, point: Tensor, gradient: Tensor, eta: float) -> Tensor:
        """Take a descent step of size ``eta``, staying within the domain."""

    @abstractmethod
    def slope(self, point: Tensor, gradient: Tensor) -> Tensor:
        """Add the regularizer's gradient, up to a constant on a simplex."""

    @abstractmethod
    def first_eta(self, gradient: Tensor) -> float:
        """Return the step size of the first trial."""


@dataclass(frozen=True)
class Simplex(Domain):
    """Non-negative weights with a fixed sum; points are their logarithms.

    Parameters
    ----------
    total : float, optional
        Sum of the weights. Defaults to the number of entries, so that w = 1, the
        unweighted update, is feasible.
    entropy : float
        Coefficient of the regularizer ``sum w log w``, in units of the loss. It pulls
        the weights toward equal values.
    """

    total: float | None = None
    entropy: float = 0.0

    def __post_init__(self) -> None:
        if self.total is not None and not 0.0 < self.total < math.inf:
            msg = f"Simplex: expected a positive sum, found {self.total}"
            raise SettingError(msg)
        if not 0.0 <= self.entropy < math.inf:
            msg = f"Simplex: expected entropy of at least 0, found {self.entropy}"
            raise SettingError(msg)

    def enter(self, weights: Tensor) -> Tensor:
        """Raise near-zero weights to the floor, and normalize to the required sum."""
        mean = weights.mean()
        if not bool(mean > 0.0):
            weights, mean = torch.ones_like(weights), torch.ones_like(mean)
        return self._scaled((weights / mean).clamp(min=FLOOR).log())

    def _scaled(self, logs: Tensor) -> Tensor:
        total = logs.numel() if self.total is None else self.total
        return torch.log_softmax(logs, 0) + math.log(total)

    def weights(self, point: Tensor) -> Tensor:
        """Return the exponential of the point."""
        return point.exp()

    def move(self, point: Tensor, gradient: Tensor, eta: float) -> Tensor:
        """Take a mirror descent step that treats the regularizer implicitly."""
        return self._scaled((point - eta * gradient) / (1.0 + eta * self.entropy))

    def slope(self, point: Tensor, gradient: Tensor) -> Tensor:
        """Return ``grad phi + entropy log w``."""
        return gradient + self.entropy * point if self.entropy else gradient

    def first_eta(self, gradient: Tensor) -> float:
        """Return the step size that changes ratios of weights by at most e."""
        return _inverse(float(gradient.max() - gradient.min()))


@dataclass(frozen=True)
class Cube(Domain):
    """Box-constrained weights, optimized by projected gradient descent.

    Parameters
    ----------
    low, high : float
        The bounds: [0, 2] in the experiments of the thesis, [1, 2] in its theorem.
    """

    low: float = 0.0
    high: float = 2.0

    def __post_init__(self) -> None:
        if not 0.0 <= self.low < self.high < math.inf:
            msg = (
                f"Cube: expected bounds 0 <= low < high, found {self.low} and "
                f"{self.high}"
            )
            raise SettingError(msg)

    def enter(self, weights: Tensor) -> Tensor:
        """Clip the weights to the bounds."""
        return weights.clamp(self.low, self.high)

    def weights(self, point: Tensor) -> Tensor:
        """Return the point itself, which holds the weights directly."""
        return point

    def move(self, point: Tensor, gradient: Tensor, eta: float) -> Tensor:
        """Take a gradient step, and clip to the bounds."""
        return (point - eta * gradient).clamp(self.low, self.high)

    def slope(self, point: Tensor, gradient: Tensor) -> Tensor:
        """Return the gradient unchanged, since there is no regularizer."""
        del point
        return gradient

    def first_eta(self, gradient: Tensor) -> float:
        """Return the step size that moves a weight by at most half the width."""
        width = (self.high - self.low) / 2.0
        return width * _inverse(float(gradient.abs().max()))


def _inverse(value: float) -> float:
    return 1.0 / value if value > 0.0 else 1.0
