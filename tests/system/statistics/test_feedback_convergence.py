"""Error feedback converges on heterogeneous quadratics."""

from functools import cache

import torch
from torch import Tensor

import fl_lowrank as fll
from fl_lowrank.feedback import (
    named,
)

# --- convergence ---------------------------------------------------------------------

NUM_CLIENTS, DIMENSION, STEP, NUM_ROUNDS = 6, 12, 0.05, 600


@cache
def quadratics() -> tuple[Tensor, Tensor]:
    """Hessians with eigenvalues from 0.5 to 2, and minima far apart."""
    rng = fll.rng.stream(0, "quadratics")
    square = rng.normal(NUM_CLIENTS, DIMENSION, DIMENSION).double()
    bases = torch.linalg.qr(square).Q
    eigenvalues = torch.linspace(0.5, 2.0, DIMENSION, dtype=torch.float64)
    minima = 3.0 * rng.child("minima").normal(NUM_CLIENTS, DIMENSION).double()
    return bases @ torch.diag(eigenvalues) @ bases.mT, minima


def gradients(x: Tensor) -> Tensor:
    hessians, minima = quadratics()
    return torch.einsum("nij,nj->ni", hessians, x - minima)


@cache
def gradient_norm_after(name: str) -> float:
    """Return the norm of the mean gradient after descent with ``topk(k=1)``."""
    feedback, compressor = named(name), fll.parse("topk(k=1)")
    x = torch.zeros(DIMENSION, dtype=torch.float64)
    states = [feedback.init({"x": x}) for _ in range(NUM_CLIENTS)]
    shared = torch.zeros_like(x)
    for _ in range(NUM_ROUNDS):
        applied = torch.zeros_like(x)
        for i, gradient in enumerate(gradients(x)):
            state, to_send = feedback.prepare(states[i], {"x": gradient})
            payload, _ = compressor.encode(to_send["x"], {}, fll.rng.stream(0))
            sent = {"x": fll.decode(payload)}
            states[i] = feedback.settle(state, sent, applied=True)
            if feedback.has_share:
                shared = shared + feedback.share(sent)["x"]
            applied = applied + sent["x"]
        x = x - STEP * (shared if feedback.has_share else applied) / NUM_CLIENTS
    return float(gradients(x).mean(0).norm())


def test_convergence_on_heterogeneous_quadratics() -> None:
    """EF21 reaches the minimum, EF reaches an error floor, and plain TopK stalls.

    The norm of the mean gradient starts at 5.9. After 600 rounds with step size 0.05,
    it is 3.6 without feedback, 0.80 with EF (0.42 with step size 0.02), and 6e-15 with
    EF21.
    """
    start = float(gradients(torch.zeros(DIMENSION, dtype=torch.float64)).mean(0).norm())
    plain, ef, ef21 = (gradient_norm_after(name) for name in ("plain", "ef", "ef21"))
    assert plain > 0.5 * start
    assert 0.1 < ef < plain / 4
    assert ef21 < 1e-10
