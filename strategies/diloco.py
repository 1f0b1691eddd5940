"""`DiLoCo`: federated averaging with Nesterov momentum on the server."""

from collections.abc import Iterable
from typing import Any

import numpy as np
from flwr.app import Array, ArrayRecord, Message, MetricRecord
from flwr.serverapp.strategy import FedAvgM


class DiLoCo(FedAvgM):
    """Flower's FedAvgM with Nesterov momentum, for clients that train with AdamW.

    >>> from fl_lowrank.strategies import Compressed, DiLoCo, Moments
    >>> local = Moments(first_period=0, second_period=0)
    >>> strategy = Compressed(DiLoCo(), moments=local)

    In this example, as in the paper, each client keeps its optimizer state locally.

    Parameters
    ----------
    server_learning_rate, server_momentum : float
        Hyperparameters of the outer optimizer. The defaults are those of the paper.
    **options
        Keyword arguments of ``FedAvg``.

    References
    ----------
    A. Douillard et al., "DiLoCo: Distributed Low-Communication Training of Language
    Models", 2023, arXiv 2311.08105.
    """

    def __init__(
        self,
        *,
        server_learning_rate: float = 0.7,
        server_momentum: float = 0.9,
        **options: Any,
    ) -> None:
        super().__init__(
            server_learning_rate=server_learning_rate,
            server_momentum=server_momentum,
            **options,
        )

    def aggregate_train(
        self, server_round: int, replies: Iterable[Message]
    ) -> tuple[ArrayRecord | None, MetricRecord | None]:
        """Apply the FedAvgM step, then the Nesterov look-ahead correction."""
        before = self.momentum_vector
        arrays, metrics = super().aggregate_train(server_round, replies)
        after = self.momentum_vector
        if arrays is None or after is None:
            return arrays, metrics
        change = (
            after if before is None else map(np.subtract, after, before, strict=True)
        )
        ahead = self.server_learning_rate * self.server_momentum
        pairs = zip(arrays.items(), change, strict=True)
        self.current_arrays = ArrayRecord(
            {name: Array(np.asarray(x.numpy() - ahead * c)) for (name, x), c in pairs}
        )
        return self.current_arrays, metrics
