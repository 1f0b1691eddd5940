"""Small models on tables whose columns are unscaled or strongly correlated.

On such tables, an error that is tiny against the norm of the weights can change most
predictions. The scikit-learn models are in float64, and the networks are in float32.
"""

import warnings
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial

import numpy as np
import torch
from sklearn.base import clone
from sklearn.datasets import load_breast_cancer
from sklearn.exceptions import ConvergenceWarning
from sklearn.linear_model import LogisticRegression
from sklearn.neural_network import MLPClassifier
from sklearn.preprocessing import PolynomialFeatures

from simulations.data import Dataset
from simulations.data.partition import Indices

from ..federation import Federation, Outcome, Settings, Task, build_mlp
from .large_tasks import adam
from .methods import State, run_on_grid

#: Returns the features and the labels of a table's rows, in random order.
type _DrawTable = Callable[[np.random.Generator], tuple[np.ndarray, np.ndarray]]
type _Estimator = LogisticRegression | MLPClassifier

_NUM_ROWS, _NUM_SITES, _TRAINING_SHARE = 3000, 3, 0.6
_NUM_AMOUNTS, _FLAGS_PER_ROW = 4, 12


def draw_amounts(
    rng: np.random.Generator,
    num_columns: int = 124,
    num_classes: int = 9,
    scale: float = 200.0,
) -> tuple[np.ndarray, np.ndarray]:
    """Draw sparse binary columns, and four amounts that are ``scale`` times larger."""
    shape = _NUM_ROWS, num_columns - _NUM_AMOUNTS
    flags = rng.random(shape) < _FLAGS_PER_ROW / num_columns
    amounts = rng.normal(size=(_NUM_ROWS, _NUM_AMOUNTS))
    logits = np.hstack([flags, amounts]) @ rng.normal(size=(num_columns, num_classes))
    labels = (logits + rng.gumbel(size=logits.shape)).argmax(1)
    return np.hstack([flags, scale * amounts]), labels


def draw_readings(rng: np.random.Generator) -> tuple[np.ndarray, np.ndarray]:
    """Draw 300 readings on a large common baseline; 20 of them decide the class."""
    signals = rng.normal(size=(_NUM_ROWS, 300))
    baselines = rng.normal(90.0, 30.0, (_NUM_ROWS, 1))
    labels = (signals[:, :20] @ rng.normal(size=(20, 6))).argmax(1)
    return signals + baselines, labels


def draw_cancer(rng: np.random.Generator) -> tuple[np.ndarray, np.ndarray]:
    """Shuffle the Wisconsin breast cancer table, and add its columns' products."""
    features, labels = load_breast_cancer(return_X_y=True)
    features = PolynomialFeatures(include_bias=False).fit_transform(features)
    order = rng.permutation(len(labels))
    return features[order], labels[order]


def split_table(
    draw: _DrawTable, dtype: torch.dtype, task: Task, seed: int
) -> tuple[Dataset, Sequence[Indices]]:
    """Return a table as a dataset, and an equal share of its rows for each client."""
    features, labels = draw(np.random.default_rng(seed))
    x, y = torch.tensor(features, dtype=dtype), torch.tensor(labels)
    cut = int(_TRAINING_SHARE * len(y))
    data = Dataset(x[:cut], y[:cut], x[cut:], y[cut:], int(y.max()) + 1)
    return data, np.array_split(np.arange(cut), task.num_clients)


def _list_weights(estimator: _Estimator) -> list[np.ndarray]:
    if isinstance(estimator, MLPClassifier):
        return [*estimator.coefs_, *estimator.intercepts_]
    return [estimator.coef_, estimator.intercept_]


def _copy_weights(estimator: _Estimator) -> State:
    return {str(i): torch.tensor(x) for i, x in enumerate(_list_weights(estimator))}


def _load_weights(estimator: _Estimator, weights: State) -> _Estimator:
    for i, array in enumerate(_list_weights(estimator)):
        array[...] = weights[str(i)].numpy()
    return estimator


def run_estimator(
    template: _Estimator, federation: Federation, settings: Settings
) -> Outcome:
    """Train a scikit-learn model; each client continues from the global weights."""
    data = federation.data
    x, y = data.train_x.numpy(), data.train_y.numpy()
    model = clone(template).set_params(warm_start=True, random_state=federation.seed)

    def train(client: int, round_: int, received: State) -> State:
        rows = federation.partitions[client]
        return _copy_weights(_load_weights(model, received).fit(x[rows], y[rows]))

    def score(weights: State) -> float:
        _load_weights(model, weights)
        return 100.0 * model.score(data.test_x.numpy(), data.test_y.numpy())

    with warnings.catch_warnings(action="ignore", category=ConvergenceWarning):
        # An estimator has weights only after a first fit.
        model.set_params(max_iter=1).fit(x, y).set_params(max_iter=template.max_iter)
        initial = _copy_weights(model)
        if isinstance(model, LogisticRegression):
            initial = {name: torch.zeros_like(array) for name, array in initial.items()}
        strategy = federation.task.strategy(fraction_evaluate=0.0)
        return run_on_grid(federation, strategy, initial, train, score, settings)


_SITES = Task("table", num_clients=_NUM_SITES, clients_per_round=_NUM_SITES)


def _define_task(draw: _DrawTable, estimator: _Estimator) -> Task:
    return replace(
        _SITES,
        num_rounds=10,
        load=partial(split_table, draw, torch.float64),
        run=partial(run_estimator, estimator),
    )


_LOGISTIC = LogisticRegression(max_iter=30)
FLOAT64_TASKS = {
    "amounts": _define_task(
        partial(draw_amounts, scale=2000.0), LogisticRegression(max_iter=100)
    ),
    "wide": _define_task(
        partial(draw_amounts, num_columns=600, num_classes=10), _LOGISTIC
    ),
    "spectra": _define_task(draw_readings, _LOGISTIC),
    "mlp": _define_task(
        draw_amounts, MLPClassifier((32,), max_iter=20, n_iter_no_change=np.inf)
    ),
    "cancer": _define_task(draw_cancer, _LOGISTIC),
}
_NETWORK = replace(
    _SITES,
    optimizer=adam(1e-3),
    num_rounds=14,
    local_steps=50,
    batch_size=64,
    evaluated_rounds=4,
    load=partial(split_table, draw_amounts, torch.float32),
)
FLOAT32_TASKS = {
    "amounts_small": replace(_NETWORK, model=partial(build_mlp, 124, 32, 9)),
    "amounts-256-128": replace(_NETWORK, model=partial(build_mlp, 124, 256, 128, 9)),
}
TASKS = FLOAT64_TASKS | FLOAT32_TASKS
