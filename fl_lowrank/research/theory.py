"""Learning rates for which error-feedback methods provably converge.

The theorems assume distributed gradient descent: each update is one full local
gradient, all clients participate, and the model moves by ``-step`` times the server's
estimate. Multiple local steps, stochastic gradients and partial participation are not
covered. These learning rates are conservative, often 10 to 50 times smaller than the
best one, so use them as a starting point for tuning.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass

from ..errors import SettingError
from ..feedback import EF21, EF21SGDM, Dasha, Diana, Feedback
from ..types import Contractive, Exact, Guarantee, Unbiased


@dataclass(frozen=True)
class Smoothness:
    """Lipschitz constants of gradients.

    Attributes
    ----------
    mean : float
        L, the constant of the global objective, the mean of the clients' objectives.
    local : sequence of float
        L_i, the constant of each client's objective.
    """

    mean: float
    local: Sequence[float]

    @property
    def root_mean_square(self) -> float:
        """Root mean square of the L_i."""
        return math.sqrt(sum(x * x for x in self.local) / len(self.local))


def safe_step(
    feedback: Feedback, guarantee: Guarantee, smoothness: Smoothness
) -> float:
    """Return the largest learning rate for which the method provably converges.

    Parameters
    ----------
    feedback : Feedback
        The error-feedback method.
    guarantee : Guarantee
        The compressor's guarantee for the whole update; see
        `fl_lowrank.ModelCodec.guarantee`.
    smoothness : Smoothness
        Smoothness constants of the clients' objectives.

    Returns
    -------
    float
        The learning rate. Below, L is the global smoothness constant, R the root mean
        square and M the maximum of the local ones, omega the variance, delta the
        contraction and n the number of clients:

        - ef21: ``1 / (L + R sqrt(beta / theta))``, theta = 1 - sqrt(1 - delta), beta =
          (1 - delta) / theta (Richtarik, Sokolov, Fatkhullin 2021, theorem 1);
        - ef21sgdm: ``min(delta / (20 R), momentum / (7 L))`` (Fatkhullin, Tyurin,
          Richtarik 2023, theorem 3);
        - diana: ``1 / (M (1 + 6 omega / n))``, for convex functions (Mishchenko et al.
          2019; constant as in Gorbunov, Hanzely, Richtarik 2020, arXiv 1905.11261);
        - dasha: ``1 / (L + R sqrt(16 omega (2 omega + 1) / n))`` (Tyurin, Richtarik
          2023, theorem 6.1).

    Raises
    ------
    SettingError
        If no theorem applies. With heterogeneous clients, ``plain`` and ``ef`` do not
        reach the minimum at any constant learning rate, and without a guarantee nothing
        can be proven.
    """
    match feedback, guarantee:
        case EF21SGDM(momentum), Contractive() | Exact():
            delta = _delta(guarantee)
            return min(
                delta / (20.0 * smoothness.root_mean_square),
                momentum / (7.0 * smoothness.mean),
            )
        case EF21(), Contractive() | Exact():
            theta = 1.0 - math.sqrt(1.0 - _delta(guarantee))
            root = math.sqrt(1.0 - _delta(guarantee)) / theta  # sqrt(beta / theta)
            return _inverse(smoothness, root)
        case Diana(), Unbiased() | Exact():
            spread = 6.0 * _omega(guarantee) / len(smoothness.local)
            return 1.0 / (max(smoothness.local) * (1.0 + spread))
        case Dasha(), Unbiased() | Exact():
            omega = _omega(guarantee)
            square = 16.0 * omega * (2.0 * omega + 1.0) / len(smoothness.local)
            return _inverse(smoothness, math.sqrt(square))
    msg = (
        f'theory: no safe step is known for feedback="{feedback}" with {guarantee}; '
        "ef21 and ef21sgdm have one for Contractive, diana and dasha for Unbiased"
    )
    raise SettingError(msg)


def _inverse(smoothness: Smoothness, factor: float) -> float:
    return 1.0 / (smoothness.mean + smoothness.root_mean_square * factor)


def _delta(guarantee: Contractive | Exact) -> float:
    return guarantee.delta if isinstance(guarantee, Contractive) else 1.0


def _omega(guarantee: Unbiased | Exact) -> float:
    return guarantee.omega if isinstance(guarantee, Unbiased) else 0.0
