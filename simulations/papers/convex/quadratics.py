"""Convex problems with exact gradients, to check methods against their theory.

There are no batches, local steps or messages. All values are float64, so that linear
convergence is visible down to 1e-20.
"""

from collections.abc import Callable
from dataclasses import dataclass

import torch
from torch import Tensor
from torch.nn.functional import softplus

import fl_lowrank as fll
from fl_lowrank.feedback import Feedback
from fl_lowrank.research.theory import Smoothness, safe_step


@dataclass(frozen=True)
class Problem:
    """The mean of n smooth functions f_i of one vector.

    Attributes
    ----------
    gradients : Callable[[Tensor], Tensor]
        Maps x, of shape (d,), or one point per client, of shape (n, d), to all local
        gradients, of shape (n, d).
    loss : Callable[[Tensor], float]
        The mean of all f_i at x, shape (d,).
    num_clients, dimension : int
        n and d.
    smoothness : float
        L, the Lipschitz constant of the mean's gradient.
    local_smoothness : Tensor
        L_i of each local gradient, shape (n,).
    """

    gradients: Callable[[Tensor], Tensor]
    loss: Callable[[Tensor], float]
    num_clients: int
    dimension: int
    smoothness: float
    local_smoothness: Tensor

    def safe_step(self, feedback: Feedback, compressor: fll.Compressor) -> float:
        """Return the largest step size for which convergence is proven."""
        local = self.local_smoothness.tolist()
        guarantee = compressor.guarantee((self.dimension,))
        return safe_step(feedback, guarantee, Smoothness(self.smoothness, local))


def heterogeneous_quadratics(
    num_clients: int, dimension: int, *, condition: float = 100.0, seed: int = 0
) -> Problem:
    """Build f_i(x) = (x - b_i)' A_i (x - b_i) / 2 with random A_i and b_i.

    `condition` is the condition number of each A_i, whose largest eigenvalues range
    from 1 to 2. The minimizers differ, so the local gradients do not vanish at the
    optimum.
    """
    generator = torch.Generator().manual_seed(seed)

    def normal(*shape: int) -> Tensor:
        return torch.randn(*shape, generator=generator, dtype=torch.float64)

    basis = torch.linalg.qr(normal(num_clients, dimension, dimension)).Q
    scales = torch.linspace(1, 2, num_clients, dtype=torch.float64)
    powers = torch.linspace(-1, 0, dimension, dtype=torch.float64)
    spectra = scales[:, None] * condition**powers  # (n, d)
    matrices = basis * spectra[:, None, :] @ basis.mT  # (n, d, d)
    minimizers = normal(num_clients, dimension)

    def gradients(x: Tensor) -> Tensor:
        return torch.einsum("nij,nj->ni", matrices, x - minimizers)

    return Problem(
        gradients,
        lambda x: float(((x - minimizers) * gradients(x)).sum() / (2 * num_clients)),
        num_clients,
        dimension,
        float(torch.linalg.eigvalsh(matrices.mean(dim=0))[-1]),
        spectra[:, -1],
    )


def logistic_regression(
    features: Tensor,
    labels: Tensor,
    num_clients: int,
    *,
    l2: float,
    by_label: bool = True,
) -> Problem:
    """Build f_i(x) = mean log(1 + exp(-y a'x)) + l2 |x|^2 / 2 with y = -1 or 1.

    Features have the shape (samples, d), and labels are 0 or 1. With `by_label`, the
    samples are sorted by label before they are split, so that most clients see only one
    label (non-IID). Samples that do not divide evenly among the clients are dropped.
    """
    size = len(labels) // num_clients
    if by_label:
        order = torch.sort(labels, stable=True).indices
        features, labels = features[order], labels[order]
    rows = features.double() * (labels.double() * 2 - 1)[:, None]
    rows = rows[: size * num_clients].reshape(num_clients, size, -1)  # (n, samples, d)
    # The second derivative of log(1 + exp(-t)) is at most 1/4.
    hessians = rows.mT @ rows / (4 * size)

    def margins(x: Tensor) -> Tensor:
        return (rows @ x[..., None])[..., 0]  # (n, samples)

    def gradients(x: Tensor) -> Tensor:
        weights = torch.sigmoid(-margins(x))
        return l2 * x - torch.einsum("ns,nsd->nd", weights, rows) / size

    def loss(x: Tensor) -> float:
        return float(softplus(-margins(x)).mean() + l2 / 2 * x.square().sum())

    return Problem(
        gradients,
        loss,
        num_clients,
        features.shape[1],
        float(torch.linalg.eigvalsh(hessians.mean(dim=0))[-1]) + l2,
        torch.linalg.eigvalsh(hessians)[:, -1] + l2,
    )


def ridge_regression(
    features: Tensor, targets: Tensor, num_clients: int, *, l2: float
) -> Problem:
    """Build f_i(x) = mean (a'x - b)^2 / 2 + l2 |x|^2 / 2.

    Samples that do not divide evenly among the clients are dropped.
    """
    size = len(targets) // num_clients
    kept = slice(size * num_clients)
    rows = features[kept].double().reshape(num_clients, size, -1)  # (n, samples, d)
    goals = targets[kept].double().reshape(num_clients, size)
    eye = l2 * torch.eye(features.shape[1], dtype=torch.float64)
    hessians = rows.mT @ rows / size + eye

    def residuals(x: Tensor) -> Tensor:
        return (rows @ x[..., None])[..., 0] - goals  # (n, samples)

    def gradients(x: Tensor) -> Tensor:
        return l2 * x + torch.einsum("ns,nsd->nd", residuals(x), rows) / size

    def loss(x: Tensor) -> float:
        return float(residuals(x).square().mean() + l2 * x.square().sum()) / 2

    return Problem(
        gradients,
        loss,
        num_clients,
        features.shape[1],
        float(torch.linalg.eigvalsh(hessians.mean(dim=0))[-1]),
        torch.linalg.eigvalsh(hessians)[:, -1],
    )
