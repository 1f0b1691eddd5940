"""The metrics that a strategy has returned, as entries of rounds.jsonl."""

from typing import Any

import numpy as np
from torch import Tensor

from fl_lowrank.strategies.checkpoint.progress import TrainingProgress
from fl_lowrank.strategies.reporting.round_metrics import METRIC_KEYS

from ..storage.results import Round


def read_strategy_metrics(progress: TrainingProgress, server_round: int) -> Round:
    """Return a round's ``train_metrics`` and ``evaluate_metrics``, if it has them."""
    result = progress.result
    trained = dict(result.train_metrics_clientapp.get(server_round, {}))
    evaluated = dict(result.evaluate_metrics_clientapp.get(server_round, {}))
    for key in METRIC_KEYS - progress.app_keys:  # which the ledger has added
        trained.pop(key, None)
    entries = {
        "train_metrics": _select_numbers(trained),
        "evaluate_metrics": _select_numbers(evaluated),
    }
    return {name: numbers for name, numbers in entries.items() if numbers}


def _select_numbers(metrics: dict[str, Any]) -> dict[str, Any]:
    """Keep the numbers and their lists; metrics in a plain dict may hold anything."""
    converted = {str(key): _to_numbers(value) for key, value in metrics.items()}
    return {key: value for key, value in converted.items() if value is not None}


def _to_numbers(value: object) -> object:
    """Return a value as a Python number or a list of such; None if it is neither."""
    if isinstance(value, np.generic | np.ndarray | Tensor):
        value = value.tolist()
    if isinstance(value, list | tuple):
        items = [_to_numbers(item) for item in value]
        return None if None in items else items
    return value if isinstance(value, int | float) else None
