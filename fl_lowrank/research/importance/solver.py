"""A first-order solver for importance weights, with adaptive step sizes."""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor

from ...errors import InputError, SettingError
from ...numerics.entries import require_real, working_dtype
from ...types import Tensors
from .domains import Domain, Simplex

#: Maps parameters by name to the gradients of the loss, under the same names.
type Gradient = Callable[[dict[str, Tensor]], Mapping[str, Tensor | None]]

#: Step size multipliers for a block after a trial: the trial was accepted; it was
#: accepted although this block overshot; it was rejected and this block overshot.
GROW, SHRINK, REJECT = 2.0, 0.5, 0.25
#: Most names that an error message lists.
_MAX_NAMES = 6


@dataclass(frozen=True)
class Solution:
    """The importance weights found by `solve`, and the cost of finding them.

    Attributes
    ----------
    weights : dict
        Weights by name, in the shapes of the update.
    num_gradients : int
        Number of calls to the gradient function.
    """

    weights: dict[str, Tensor]
    num_gradients: int


def solve(
    x: Tensors,
    step: Tensors,
    gradient: Gradient,
    *,
    domain: Domain | None = None,
    start: Tensors | None = None,
    num_gradients: int = 50,
    per_tensor: bool = True,
) -> Solution:
    """Minimize ``f(x + w * step)`` over w in a domain, using only gradients of f.

    Parameters
    ----------
    x : Mapping
        Parameters by name. Those that are not in ``step`` are held fixed.
    step : Mapping
        The unweighted update u, by name.
    gradient : callable
        Returns grad f by name, at a dict with the names and the order of ``x``. A
        tensor whose gradient is missing or None keeps unit weights. All calls must
        evaluate the same function, so use one fixed batch.
    domain : Domain, optional
        Feasible set. Defaults to `Simplex`, whose weights sum to the number of entries.
    start : Mapping, optional
        Initial weights, such as those of an earlier update. Defaults to ones.
    num_gradients : int
        Maximum number of calls to ``gradient``, at least 2. About 10 give good weights;
        the exact optimum of a small problem takes a few hundred.
    per_tensor : bool
        If True, each tensor has a separate domain, as in the thesis. Otherwise all
        tensors share one.

    Returns
    -------
    Solution
        Weights in float32, or in float64 for a float64 update.

    Raises
    ------
    InputError
        If no parameter has a gradient, or if a gradient has the wrong shape or is not
        finite at the start. Also if an updated tensor is complex.
    """
    if num_gradients < 2:
        msg = f"solve: expected num_gradients of at least 2, found {num_gradients}"
        raise SettingError(msg)
    for tensors in (x, step, start or {}):
        for name in tensors.keys() & step.keys():
            require_real(f"solve: tensor {name!r}", tensors[name].dtype)
    solver = _Solver(x, step, gradient, domain or Simplex(), per_tensor)
    return solver.run(start or {}, num_gradients)


class _Solver:
    """One optimization problem; a block lists the tensors that share a domain."""

    def __init__(
        self,
        x: Tensors,
        step: Tensors,
        gradient: Gradient,
        domain: Domain,
        per_tensor: bool,
    ) -> None:
        self.x, self.gradient, self.domain = x, gradient, domain
        self.step = {n: u.detach().to(working_dtype(u.dtype)) for n, u in step.items()}
        self.per_tensor = per_tensor
        self.blocks = self._form_blocks(n for n, u in self.step.items() if u.numel())

    def _form_blocks(self, names: Iterable[str]) -> list[list[str]]:
        blocks = [[name] for name in names] if self.per_tensor else [list(names)]
        return [block for block in blocks if block]

    def run(self, start: Tensors, budget: int) -> Solution:
        """Iterate until the gradient budget is spent or the weights stop changing."""
        domain = self.domain
        points, slopes = self._start(start)
        spent = 1
        etas = [domain.first_eta(s) for s in slopes]
        while spent < budget:
            trial = [
                domain.move(z, g, eta)
                for z, g, eta in zip(points, slopes, etas, strict=True)
            ]
            moves = [
                domain.weights(a) - domain.weights(b)
                for a, b in zip(trial, points, strict=True)
            ]
            if not any(bool(move.any()) for move in moves):
                break
            trial_slopes = self._compute_slopes(self._evaluate(trial))
            spent += 1
            along = [
                float((domain.slope(z, g) * move).sum())
                for z, g, move in zip(trial, trial_slopes, moves, strict=True)
            ]
            short = [value <= 0.0 for value in along]  # False for NaN
            if sum(along) <= 0.0:
                points, slopes = trial, trial_slopes
                rates = [GROW if ok else SHRINK for ok in short]
            else:
                rates = [1.0 if ok else REJECT for ok in short]
            etas = [eta * rate for eta, rate in zip(etas, rates, strict=True)]
        return Solution(self._weights(points), spent)

    def _start(self, weights: Tensors) -> tuple[list[Tensor], list[Tensor]]:
        """Return the first points and slopes, for the tensors that have a gradient."""
        found = self._evaluate(self._enter(weights))
        for name, gradient in found.items():
            if not bool(torch.isfinite(gradient).all()):
                msg = (
                    "the gradient function returned NaN or infinity at the start, for "
                    f"{name!r}; check the loss and its samples"
                )
                raise InputError(msg)
        self.blocks = self._form_blocks(found)
        return self._enter(weights), self._compute_slopes(found)

    def _enter(self, weights: Tensors) -> list[Tensor]:
        """Return the point of each block, using ones for missing names."""
        return [
            self.domain.enter(
                torch.cat(
                    [
                        weights[name].to(self.step[name]).reshape(-1)
                        if name in weights
                        else torch.ones_like(self.step[name]).reshape(-1)
                        for name in block
                    ]
                )
            )
            for block in self.blocks
        ]

    def _weights(self, points: list[Tensor]) -> dict[str, Tensor]:
        """Convert the points to weights in the shapes of the tensors."""
        out = {name: torch.ones_like(u) for name, u in self.step.items()}
        for block, point in zip(self.blocks, points, strict=True):
            sizes = [self.step[name].numel() for name in block]
            parts = torch.split(self.domain.weights(point), sizes)
            for name, part in zip(block, parts, strict=True):
                out[name] = part.reshape(self.step[name].shape)
        return out

    def _evaluate(self, points: list[Tensor]) -> dict[str, Tensor]:
        """Call the gradient function; return what it has for the blocks' tensors."""
        weights = self._weights(points)
        moved = {n: self.x[n].to(u) + weights[n] * u for n, u in self.step.items()}
        # Copy the buffers, since BatchNorm updates its running statistics in place.
        at = {n: moved[n] if n in moved else x.clone() for n, x in self.x.items()}
        found = self.gradient(at)
        _check_names(found, self.x)
        return {
            name: _convert_gradient(name, found[name], self.step[name])
            for block in self.blocks
            for name in block
            if found.get(name) is not None
        }

    def _compute_slopes(self, gradients: Tensors) -> list[Tensor]:
        """Return grad phi for each block; a missing gradient counts as zero."""
        return [
            torch.cat(
                [(self.step[n] * gradients.get(n, 0.0)).reshape(-1) for n in block]
            )
            for block in self.blocks
        ]


def _check_names(found: object, x: Tensors) -> None:
    """Raise `InputError` unless ``found`` has a gradient for one of the parameters."""
    if not isinstance(found, Mapping):
        returned = f"a {type(found).__name__}"
    elif all(found.get(name) is None for name in x):
        names = (f"{n!r}: None" if g is None else repr(n) for n, g in found.items())
        returned = format_names(names)
    else:
        return
    msg = (
        "expected the gradient function to return a dict with some of the names "
        f"{format_names(map(repr, x))}, found {returned}; use the names of its first "
        "argument, or fl_lowrank.clients.build_gradient_fn"
    )
    raise InputError(msg)


def _convert_gradient(name: str, gradient: object, step: Tensor) -> Tensor:
    """Return a gradient as a dense tensor with the dtype and device of ``step``."""
    if isinstance(gradient, np.ndarray) and gradient.dtype.kind == "f":
        gradient = torch.from_numpy(gradient.copy())
    if isinstance(gradient, Tensor) and gradient.shape == step.shape:
        require_real(f"solve: the gradient of {name!r}", gradient.dtype)
        return gradient.detach().to(step).to_dense()
    found = f"a {type(gradient).__name__}"
    if isinstance(gradient, Tensor):
        found = str(tuple(gradient.shape))
    msg = (
        "expected the gradient function to return a tensor of shape "
        f"{tuple(step.shape)} for {name!r}, found {found}; return None for an array "
        "without a gradient"
    )
    raise InputError(msg)


def format_names(names: Iterable[str]) -> str:
    """List the first names in brackets, for an error message."""
    shown = list(names)
    if len(shown) > _MAX_NAMES:
        shown[_MAX_NAMES:] = [f"and {len(shown) - _MAX_NAMES} more"]
    return f"[{', '.join(shown)}]"
