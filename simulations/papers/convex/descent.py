"""Gradient descent with compressed gradients: optimality gaps and message sizes."""

import math
from collections.abc import Callable
from dataclasses import dataclass, field

import torch
from torch import Tensor

import fl_lowrank as fll
from fl_lowrank.errors import InputError
from fl_lowrank.feedback import named

from .clients import Clients, iterates
from .quadratics import Problem

#: Returns new importance weights from the iterates, the updates and the previous
#: weights, all of shape (n, d).
type Weigh = Callable[[Tensor, Tensor, Tensor], Tensor]

_DIVERGED = 1e3


@dataclass(frozen=True)
class DescentMethod:
    """A compressor, an error-feedback method and a step-size rule.

    Attributes
    ----------
    uplink : str
        Spec string of the compressor.
    feedback : str
        Spec string of the error-feedback method.
    weigh : Weigh, optional
        Computes importance weights whenever the compressor needs new ones.
    joint_step : bool
        Choose each step size by a line search, for which every client sends two 8-bit
        values.
    """

    uplink: str
    feedback: str = "plain"
    weigh: Weigh | None = None
    joint_step: bool = False


@dataclass
class Trace:
    """The history of one gradient descent run.

    Attributes
    ----------
    gaps : list of float
        ``(f(x) - min f) / (f(0) - min f)`` before each step, and after the last; the
        last one is infinite if the descent diverged.
    size : float
        Average bytes that a client sends per round.
    """

    gaps: list[float] = field(default_factory=list)
    size: float = 0.0

    def rounds_to(self, gap: float) -> float:
        """Return the first round with a gap of at most `gap`, or infinity."""
        return next((i for i, g in enumerate(self.gaps) if g <= gap), math.inf)


def descend(
    problem: Problem,
    least: float,
    method: DescentMethod,
    *,
    step: float,
    num_rounds: int,
    goal: float = 0.0,
    seed: int = 0,
) -> Trace:
    """Run gradient descent from x = 0, with full participation and float32 messages.

    `least` is the minimum of the loss. The run stops once the relative optimality gap
    is at most `goal`.
    """
    compressor = fll.parse(method.uplink)
    clients = Clients(
        problem, named(method.feedback), compressor, seed=seed, dtype=torch.float32
    )

    def turn(number: int, x: Tensor, gradients: Tensor) -> Tensor:
        def renew(to_send: Tensor) -> None:
            if method.weigh is not None:
                known = gradients - to_send  # the part that the server already knows
                _refresh_weights(
                    clients, method.weigh, x - step * known, -step * to_send
                )

        estimate = clients.estimate(number, gradients, renew)
        if method.joint_step:
            return -_joint_step(problem, x, gradients, estimate, step) * estimate
        return -step * estimate

    trace = Trace()
    span = problem.loss(torch.zeros(problem.dimension, dtype=torch.float64)) - least
    try:
        for x, _ in iterates(problem, turn, num_rounds):
            gap = (problem.loss(x) - least) / span
            trace.gaps.append(gap if gap < _DIVERGED else math.inf)
            if not goal < gap < _DIVERGED:
                break
    except InputError:  # float32 overflow
        trace.gaps[-1] = math.inf
    trace.size = clients.mean_size() + 2.0 * method.joint_step
    return trace


def _refresh_weights(
    clients: Clients, weigh: Weigh, points: Tensor, steps: Tensor
) -> None:
    """Refresh the importance weights of all clients at once, if they are due."""
    where = clients.compressor.importance((steps.shape[1],))
    if where is None or bool(clients.states[0][where.age].any()):
        return
    before = torch.stack([state[where.weights] for state in clients.states])
    weights = weigh(points, steps, before.to(steps)).float()
    for state, row in zip(clients.states, weights, strict=True):
        state[where.weights] = row


def _joint_step(
    problem: Problem, x: Tensor, gradients: Tensor, direction: Tensor, step: float
) -> float:
    """Return the step size at which the directional derivative vanishes (secant rule).

    Each client sends its directional derivative at x, and the decrease of that
    derivative over a trial step.
    """
    slopes = gradients @ direction
    falls = slopes - problem.gradients(x - step * direction) @ direction
    slope, fall = _in_8_bits(slopes).mean(), _in_8_bits(falls).mean()
    return step * float(slope / fall) if slope > 0.0 and fall > 0.0 else step


def _in_8_bits(values: Tensor) -> Tensor:
    """Round to a sign and a power of 2^(1/4)."""
    return values.sign() * torch.exp2((values.abs().log2() * 4.0).round() / 4.0)
