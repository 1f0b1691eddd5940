"""Accuracy of the defaults in a Keras app, at its usual learning rate and a higher one.

Three clients call ``set_weights``, ``fit`` and ``get_weights``, as in Flower's Keras
examples. A high learning rate amplifies any small change of the model, so the table
also shows the noise control of ``fl-lowrank compare``, which only rounds the updates,
and plain Flower with another order of the batches.
"""

import argparse
import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from statistics import fmean
from typing import Any, NamedTuple

import numpy as np
import torch
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.defaults import DEFAULT_UPLINK
from fl_lowrank.errors import MissingPackageError
from fl_lowrank.runtime import extras

from . import accuracy
from .federation import Federation, Outcome, Settings, Task, measure_accuracy
from .manual.results import SEEDS, TIMES, format_mean, format_table
from .tasks.methods import State, run_on_grid

_HIGH_RATE_FACTOR = 4
_NUM_TEST_IMAGES = 2000
_SETTINGS: dict[str, Settings] = {
    "noise control": {"uplink": "f16()", "downlink": None},
    "default": {},
}
#: Each turns off one part of the default. A spec string gets no bit limit.
_ABLATIONS: dict[str, Settings] = {
    "no bit limit": {"uplink": DEFAULT_UPLINK},
    "`downlink=None`": {"downlink": None},
}
_HEADINGS = (
    "Learning rate",
    "Plain Flower",
    "Setting",
    "Difference (pp)",
    "Range of the seeds (pp)",
    "Uplink ratio",
    "Downlink ratio",
)


def import_keras() -> Any:
    """Import Keras with the PyTorch backend, so that no other framework is needed."""
    os.environ["KERAS_BACKEND"] = "torch"
    return extras.load("keras", "keras", "benchmarks.keras_app")


def build_small_cnn(keras: Any) -> Any:
    """Build a CNN of 190,000 weights for images of 8 x 8 pixels."""
    layers = keras.layers
    convolutions = [layers.Conv2D(n, 3, activation="relu") for n in (32, 128, 128)]
    head = layers.Flatten(), layers.Dense(10)
    return keras.Sequential([keras.Input((8, 8, 1)), *convolutions, *head])


def build_large_cnn(keras: Any) -> Any:
    """Build a CNN of a million weights for images of 28 x 28 pixels."""
    layers = keras.layers
    convolutions = [layers.Conv2D(n, 3, strides=2, activation="relu") for n in (16, 32)]
    head = layers.Flatten(), layers.Dense(896, activation="relu"), layers.Dense(10)
    return keras.Sequential([keras.Input((28, 28, 1)), *convolutions, *head])


class App(NamedTuple):
    """A federation, the Keras model that it trains, and its usual learning rate."""

    task: Task
    build_model: Callable[[Any], Any]
    learning_rate: float
    batch_order: int = 0


_SITES = Task(num_clients=3, clients_per_round=3, num_rounds=10)
_DIGITS = replace(_SITES, dataset="digits", num_samples=450, batch_size=16)
#: Both apps still train at four times their rates. Only the updates of ``fashion`` can
#: reach the bit limit.
APPS = {
    "digits": App(_DIGITS, build_small_cnn, 0.03),
    "fashion": App(replace(_SITES, num_samples=1000), build_large_cnn, 0.06),
}


def run_keras(federation: Federation, settings: Settings, app: App) -> Outcome:
    """Train an app's model with SGD, for one epoch per client and round."""
    keras, data = import_keras(), federation.data
    keras.utils.set_random_seed(federation.seed)
    model = app.build_model(keras)
    loss = keras.losses.SparseCategoricalCrossentropy(from_logits=True)
    model.compile(keras.optimizers.SGD(app.learning_rate), loss)

    def get_weights() -> State:
        return {str(i): torch.from_numpy(x) for i, x in enumerate(model.get_weights())}

    def set_weights(arrays: State) -> None:
        model.set_weights([x.numpy() for x in arrays.values()])

    def train(client: int, round_: int, received: State) -> State:
        rng = np.random.default_rng((federation.seed, round_, client, app.batch_order))
        samples = rng.permutation(federation.partitions[client])
        images, labels = data.train_x[samples].movedim(1, -1), data.train_y[samples]
        set_weights(received)
        model.fit(images, labels, app.task.batch_size, shuffle=False, verbose=0)
        return get_weights()

    @torch.no_grad()
    def score(arrays: State) -> float:
        set_weights(arrays)
        images = data.test_x[:_NUM_TEST_IMAGES].movedim(1, -1)
        return measure_accuracy(model, images, data.test_y[:_NUM_TEST_IMAGES])

    strategy = FedAvg(fraction_evaluate=0.0)
    return run_on_grid(federation, strategy, get_weights(), train, score, settings)


def run_seeds(app: App, seeds: Sequence[int], settings: Settings) -> list[Outcome]:
    """Train an app once with each seed."""
    task = replace(app.task, run=partial(run_keras, app=app))
    return [accuracy.run_task(task, seed, settings) for seed in seeds]


def _format_comparison(plain: Sequence[Outcome], runs: Sequence[Outcome]) -> list[str]:
    gaps = [run.accuracy - base.accuracy for run, base in zip(runs, plain, strict=True)]
    up = sum(x.bytes_up for x in plain) / sum(x.bytes_up for x in runs)
    down = sum(x.bytes_down for x in plain) / sum(x.bytes_down for x in runs)
    ratios = (f"{ratio:.1f}{TIMES}" for ratio in (up, down))
    extremes = f"{min(gaps):+.2f} to {max(gaps):+.2f}"
    return [format_mean(gaps, "+.2f"), extremes, *ratios]


def compare_settings(
    app: App, seeds: Sequence[int], cases: Mapping[str, Settings]
) -> Iterator[tuple[object, ...]]:
    """Yield a row of the table for each setting, paired with plain Flower by seed."""
    plain = run_seeds(app, seeds, None)
    score = f"{fmean(run.accuracy for run in plain):.1f}%"
    others = {"other batches": run_seeds(app._replace(batch_order=1), seeds, None)}
    for label, settings in cases.items():
        others[label] = run_seeds(app, seeds, settings)
    for label, runs in others.items():
        yield app.learning_rate, score, label, *_format_comparison(plain, runs)


def main(arguments: Sequence[str] | None = None) -> None:
    """Print the table of one app."""
    parser = argparse.ArgumentParser(
        "python -m benchmarks.keras_app", description=__doc__
    )
    parser.add_argument("app", choices=APPS, nargs="?", default="fashion")
    parser.add_argument("--seeds", type=int, nargs="+", default=SEEDS)
    parser.add_argument(
        "--learning-rates",
        type=float,
        nargs="+",
        help=f"default: the app's usual rate, and {_HIGH_RATE_FACTOR} times that",
    )
    parser.add_argument(
        "--ablate",
        action="store_true",
        help="also run the default without its bit limit, and without its downlink",
    )
    args = parser.parse_args(arguments)
    if len(args.seeds) == 1:
        parser.error("expected two or more seeds for a standard error, found one")
    try:
        import_keras()
    except MissingPackageError as error:
        raise SystemExit(str(error)) from error
    torch.set_num_threads(1)
    app, rows = APPS[args.app], []
    cases = _SETTINGS | _ABLATIONS if args.ablate else _SETTINGS
    usual_rates = app.learning_rate, _HIGH_RATE_FACTOR * app.learning_rate
    for rate in args.learning_rates or usual_rates:
        rows += compare_settings(app._replace(learning_rate=rate), args.seeds, cases)
    print(format_table(_HEADINGS, rows))


if __name__ == "__main__":
    main()
