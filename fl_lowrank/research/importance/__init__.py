"""Importance weights: find the entries of an update that reduce the loss most.

For a loss f, parameters x and an update u, with ``*`` the elementwise product::

    w = argmin over w in Q of  phi(w) = f(x + w * u)
    grad phi(w) = u * grad f(x + w * u)

    simplex  Q = {w >= 0, sum w = s}   log w+ = log w - eta grad phi(w) + constant
    cube     Q = [a, b]^d              w+ = clip(w - eta grad phi(w), a, b)

The simplex update is mirror descent with the entropy as the mirror map. An entropic
regularizer ``lam sum w log w`` is handled implicitly: ``log w+ = (log w - eta grad
phi(w)) / (1 + eta lam) + constant``.

References
----------
F. Khafizov, "Adaptive compression in distributed optimization", bachelor thesis, MIPT,
2025, and its slides of 2024 (repository intsystems/Khafizov-BS-Thesis): the per-tensor
problem, the cube and the regularizer. The slides use s = 1; the thesis uses s = d, so
that w = 1 is the unweighted update. A. Beck, M. Teboulle, "Mirror descent and nonlinear
projected subgradient methods for convex optimization", Operations Research Letters,
2003.

Differences: the sources use a fixed step size eta between 1 and 1e7, tuned to the
model. Here each tensor adapts its step size. The first trial changes a weight by at
most a factor e (or by half the cube's width). A trial ``w+`` is accepted if
``<grad phi(w+), w+ - w> <= 0``, that is, if it has not overshot the minimum along its
direction; eta is then doubled. Otherwise eta is divided by four. If f is L-smooth
relative to the mirror map, every ``eta <= 1 / L`` is accepted, and if f is convex, no
accepted trial increases it. Only gradients are needed, and each trial costs one,
whether or not it is accepted.
"""

from typing import TYPE_CHECKING

from ...runtime.lazy_names import build_dir, import_on_use, locate_names

__all__ = ["Cube", "Domain", "Gradient", "Simplex", "Solution", "solve"]

if TYPE_CHECKING:
    from .domains import Cube, Domain, Simplex
    from .solver import Gradient, Solution, solve
else:
    __getattr__ = import_on_use(
        __name__,
        locate_names(
            {".domains": "Cube Domain Simplex", ".solver": "Gradient Solution solve"}
        ),
    )
    __dir__ = build_dir(__name__)
