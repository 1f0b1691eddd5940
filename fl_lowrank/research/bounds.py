"""Rate-distortion lower bounds, and the bit counts stated in compression papers.

These are formulas against which measured message sizes are compared. ``d`` is the
number of entries, and ``alpha`` the normalized squared error ``|C(x) - x|^2 / |x|^2``
(the ``1 - delta`` of `Contractive`). Bit counts are for a whole tensor.

There are three lower bounds: `uncertainty_bits` for any compressor in the worst case,
`gaussian_bits` in expectation over Gaussian data, and `spherical_cap_bits` in
expectation over directions. An unbiased compressor with variance omega needs as many
bits as one with ``alpha = omega / (1 + omega)``, since ``C / (1 + omega)`` has that
error.

References
----------
M. Safaryan, E. Shulgin, P. Richtarik, "Uncertainty Principle for Communication
Compression in Distributed and Federated Learning and the Search for an Optimal
Compressor", 2020, arXiv 2002.08958. A. Albasyoni, M. Safaryan, L. Condat,
P. Richtarik, "Optimal Gradient Compression for Distributed and Federated Learning",
2020, arXiv 2010.03246. T. M. Cover, J. A. Thomas, "Elements of Information Theory",
chapter 10 (Gaussian sources, reverse water-filling). D. Alistarh et al., "QSGD",
NeurIPS 2017, arXiv 1610.02132. S. Horvath et al., "Natural Compression", 2019, arXiv
1905.10988.
"""

import math
from collections.abc import Iterable

import numpy as np

from ..errors import SettingError
from ..numerics.spherical_caps import (
    cap_mean_cosine,
    check_error,
    log_beta_inc,
    log_cap_probability,
)

__all__ = [
    "FLOAT_BITS",
    "NORM_BITS",
    "cap_mean_cosine",
    "efficiency",
    "gaussian_bits",
    "index_set_bits",
    "log_beta_inc",
    "log_cap_probability",
    "natural_bits",
    "qsgd_bits",
    "randk_bits",
    "sparse_dithering_bits",
    "sparse_dithering_unbiased_bits",
    "spherical_bits",
    "spherical_cap_bits",
    "topk_bits",
    "uncertainty_bits",
    "uniform_bits",
]

_LN2 = math.log(2.0)
#: Bits that papers count for a float32 value, and for one whose sign is known.
FLOAT_BITS = 32.0
NORM_BITS = 31.0


# --- lower bounds --------------------------------------------------------------------


def uncertainty_bits(d: int, alpha: float) -> float:
    """``(d / 2) log2(1 / alpha)``: no compressor with error alpha sends fewer bits.

    Safaryan et al. (2020): ``alpha 4^(b / d) >= 1``. The balls of radius
    ``sqrt(alpha)`` around the decodable points must cover the unit ball.
    """
    check_error("uncertainty_bits", alpha)
    return -0.5 * d * math.log2(alpha)


def gaussian_bits(variances: Iterable[float], alpha: float) -> float:
    """Shannon's bound for independent Gaussian entries at relative error alpha.

    Reverse water-filling: with a level ``t`` such that ``sum min(v, t) = alpha sum v``
    the rate is ``sum max(0, log2(v / t) / 2)``. For equal variances this is
    `uncertainty_bits`.
    """
    check_error("gaussian_bits", alpha)
    ordered = np.sort(np.fromiter(variances, dtype=np.float64))
    if not len(ordered) or not np.all(np.isfinite(ordered)) or ordered[0] < 0.0:
        msg = "gaussian_bits: expected at least one variance, all finite and >= 0"
        raise SettingError(msg)
    goal = alpha * float(ordered.sum())
    if goal == 0.0:
        return 0.0
    # If the i smallest variances are below the water level, the others share the
    # remaining error equally.
    below = np.concatenate(([0.0], np.cumsum(ordered)[:-1]))
    levels = (goal - below) / np.arange(len(ordered), 0, -1)
    first = int(np.argmax(levels <= ordered))
    return float(0.5 * np.log2(ordered[first:] / levels[first]).sum())


def spherical_cap_bits(d: int, alpha: float) -> float:
    """``-log2 P(alpha, d)``: the minimum expected bits for a random direction.

    Albasyoni et al. (2020): each message covers at most a cap of probability P.
    """
    return -log_cap_probability(d, alpha) / _LN2


def efficiency(bits: float, d: int, nmse: float) -> float:
    """Return ``bits`` over `uncertainty_bits` at the same error; 1 is optimal.

    Infinite for ``nmse >= 1``, where no bit is needed, and zero for an exact copy.
    """
    if nmse >= 1.0 or d == 0:
        return math.inf
    return bits / uncertainty_bits(d, nmse) if nmse > 0.0 else 0.0


# --- bit counts stated in papers -----------------------------------------------------


def index_set_bits(k: int, d: int) -> float:
    """``log2 C(d, k)``: no code for k of d positions is shorter on average."""
    nats = math.lgamma(d + 1) - math.lgamma(k + 1) - math.lgamma(d - k + 1)
    return nats / _LN2


def topk_bits(d: int, k: int) -> float:
    """``32 k``, plus the cheapest of a list, enumeration or bitmap of positions."""
    listed = k * math.ceil(math.log2(d)) if d > 1 else 0
    return FLOAT_BITS * k + min(float(listed), index_set_bits(k, d), float(d))


def randk_bits(k: int) -> float:
    """``32 k`` and a seed of 64 bits."""
    return FLOAT_BITS * k + 64.0


def natural_bits(d: int) -> float:
    """Horvath et al. (2019): a sign and the 8 exponent bits of float32."""
    return 9.0 * d


def qsgd_bits(d: int, levels: int) -> float:
    """Norm, signs and levels of fixed length: ``31 + d (1 + log2(s + 1))``."""
    return NORM_BITS + d * (1.0 + math.log2(levels + 1))


def uniform_bits(d: int, bits: int, block: int) -> float:
    """``bits`` for each entry, and a float for each block."""
    return float(bits) * d + FLOAT_BITS * math.ceil(d / block)


def sparse_dithering_bits(d: int, nu: float) -> float:
    """Worst case of Albasyoni et al. (2020): ``30 + log2 d + c(nu) d`` bits.

    ``c = 3/2 + b + log2(1 + 2^-(3/2 + b/2))`` with ``b = 1 / (2 sqrt nu)``; 3.35 at
    nu = 0.1.
    """
    b = 0.5 / math.sqrt(nu)
    per_entry = 1.5 + b + math.log2(1.0 + 2.0 ** -(1.5 + b / 2.0))
    return 30.0 + math.log2(max(d, 1)) + per_entry * d


def sparse_dithering_unbiased_bits(d: int, omega: float) -> float:
    """Return the expected bits of unbiased sparse dithering.

    Albasyoni et al. (2020): ``30 + log2 d + (log2 3 + 1 / (2 sqrt omega)) d``.
    """
    per_entry = math.log2(3.0) + 0.5 / math.sqrt(omega)
    return 30.0 + math.log2(max(d, 1)) + per_entry * d


def spherical_bits(d: int, alpha: float, norm_bits: float = NORM_BITS) -> float:
    """Return the expected bits of spherical compression, for one block.

    Albasyoni et al. (2020): the norm plus ``-log2 P(alpha, d) + 3`` bits. Their
    Golomb-Rice code is within 1.56 bits of ``-log2 P``.
    """
    return norm_bits + spherical_cap_bits(d, alpha) + 3.0
