"""The duration of a round and the bytes on a socket, with a real SuperLink."""

import os
import tempfile
from dataclasses import replace
from pathlib import Path
from statistics import median
from typing import Any
from unittest.mock import patch

import numpy as np

from fl_lowrank.defaults import AUTO
from fl_lowrank.flower.chunks import CHUNK_VARIABLE, MAX_CHUNK_BYTES, MIN_CHUNK_BYTES
from simulations.data import load_dataset
from tests.deployment.certificates import create_tls_options
from tests.deployment.counting_proxy import Link
from tests.deployment.federation import Federation
from tests.support.app_copy import copy_app

from .. import sockets
from . import slow_client
from .results import Benchmark, Figures, Results, format_table, pair_runs

#: The model of each pair of rows, and the Mbit/s of its uplink and downlink.
LINKS = [("cnn", 5, 20), ("cnn", 100, 100), ("resnet18", 1, 1)]
#: Each model's name and number of weights.
MODEL_TITLES = {"cnn": "CNN, 1.5 million", "resnet18": "ResNet-18, 11 million"}
_TRIP_SECONDS = 0.04
_TRAIN_SAMPLES, _TEST_SAMPLES = 2000, 100
_CONFIG = {
    **{"lr": 0.05, "local-steps": 20, "batch-size": 32, "fraction-evaluate": 0.0},
    **{"num-rounds": 4, "evaluate-every": 4, "timeout": 3600.0},
}
_NUM_ARRAYS = 122
_WAYS = {
    "FedAvg": "plain Flower",
    "default": "defaults",
    "identity()": '`uplink="identity()"`',
}


def measure_rounds(
    model: str, mbit_up: int, mbit_down: int, *, compressed: bool
) -> Figures:
    """Return the seconds and one client's bytes of round 1, and of the later rounds.

    Plain Flower completes no round of ResNet-18 with its own chunk size, so it gets
    small chunks there. It then runs a single round, since its rounds are all alike.
    """
    config = _CONFIG | {"model": model, "uplink": AUTO if compressed else "none"}
    environment = {}
    if not compressed:  # with the variable, the wrappers leave the chunks to Flower
        environment[CHUNK_VARIABLE] = str(MAX_CHUNK_BYTES)
        if model == "resnet18":
            environment[CHUNK_VARIABLE] = str(MIN_CHUNK_BYTES)
            config["num-rounds"] = 1
    link = Link(_TRIP_SECONDS, mbit_up, mbit_down)
    with tempfile.TemporaryDirectory() as name, patch.dict(os.environ, environment):
        folder = Path(name)
        config["dataset"] = str(_write_dataset(folder / "fashion.npz"))
        tls = create_tls_options(folder)
        with Federation(folder, 2, network=link, num_cold_nodes=2, **tls) as federation:
            federation.start_nodes()
            federation.start_run(copy_app(folder / "app"), config)
            federation.wait_for_round(1)
            relay = federation.nodes[0].relay
            first = relay.traffic()
            if federation.wait_for_end() != "finished:completed":
                raise RuntimeError(federation.read_log())
            sent = relay.traffic().since(first)
        rounds = federation.results.read_rounds()[1:]
        if any(entry["num_replies"] != 2 for entry in rounds):
            raise RuntimeError(f"an update was lost:\n{federation.read_log()}")
    seconds, *later = (entry["seconds"] for entry in rounds)
    figures = {"first seconds": seconds, "first up": first.up, "first down": first.down}
    figures["num_rounds"] = len(rounds)
    if later:
        sizes = {"up": sent.up / len(later), "down": sent.down / len(later)}
        figures |= {"seconds": median(later), **sizes}
    return figures


def _write_dataset(path: Path) -> Path:
    """Write a part of Fashion-MNIST, whose evaluation adds little to a round."""
    data = load_dataset("fashion-mnist", _TRAIN_SAMPLES)
    np.savez(
        path,
        x_train=data.train_x.numpy(),
        y_train=data.train_y.numpy(),
        x_test=data.test_x[:_TEST_SAMPLES].numpy(),
        y_test=data.test_y[:_TEST_SAMPLES].numpy(),
    )
    return path


def read_round(
    results: Results, mbit_up: int, *, compressed: bool, is_first: bool = False
) -> list[float]:
    """Return the seconds, and the bytes up and down, of round 1 or of a later round."""
    settings = {"mbit_up": mbit_up, "compressed": compressed}
    figures = "seconds", "up", "down"
    if is_first:
        figures = "first seconds", "first up", "first down"
    return [results.average(figure, **settings) for figure in figures]


def tabulate_rounds(results: Results) -> str:
    """Return two rows per link."""
    rows = []
    for model, up, down in LINKS:
        for flag in (False, True):
            labels = MODEL_TITLES[model], f"{up} / {down}", "plain Flower"
            row = ["", "", "defaults"] if flag else list(labels)
            has_later = results.average("num_rounds", mbit_up=up, compressed=flag) > 1
            for is_first in (True, False) if has_later else (True,):
                seconds, *sizes = read_round(
                    results, up, compressed=flag, is_first=is_first
                )
                row += [f"{seconds:.0f}", " / ".join(f"{x / 1e6:.2f}" for x in sizes)]
            rows.append(row if has_later else [*row, "not run", ""])
    headings = (
        *("Model and weights", "Mbit/s up / down", "Messages"),
        *("Round 1: seconds", "MB up / down", "Later rounds: seconds", "MB up / down"),
    )
    return format_table(headings, rows)


def measure_overhead(num_arrays: int) -> Figures:
    """Return the bytes and HTTP requests of one exchange, for each of `_WAYS`."""
    cases = [replace(sockets.WAYS[way], num_arrays=num_arrays) for way in _WAYS]
    with tempfile.TemporaryDirectory() as folder:
        exchanges = sockets.measure(cases, Path(folder))
    return {
        f"{way} {name}": value
        for way, found in zip(_WAYS, exchanges, strict=True)
        for name, value in {
            **{"up": found.up, "down": found.down, "requests": found.num_requests},
            **{name: found.ledger[name] for name in ("bytes_up", "bytes_down")},
        }.items()
    }


def tabulate_overhead(results: Results) -> str:
    """Return one row for each of `_WAYS`."""
    sizes = "up", "bytes_up", "down", "bytes_down"
    rows = [
        (
            label,
            *(f"{results.average(f'{way} {size}') / 1e3:,.0f}" for size in sizes),
            f"{results.average(f'{way} requests'):.0f}",
        )
        for way, label in _WAYS.items()
    ]
    headings = (
        *("Messages", "Uplink kB (socket)", "Uplink kB (ledger)"),
        *("Downlink kB (socket)", "Downlink kB (ledger)", "HTTP requests"),
    )
    return format_table(headings, rows)


def measure_slow_link(**settings: Any) -> Figures:
    """Measure a run of either table; only the slow client's runs have a timeout."""
    measure = slow_client.measure if "timeout" in settings else measure_rounds
    return measure(**settings)


_ROUND_RUNS = [{"model": x, "mbit_up": up, "mbit_down": down} for x, up, down in LINKS]
SLOW_LINKS = Benchmark(
    measure_slow_link,
    pair_runs([*_ROUND_RUNS, slow_client.CASE]),
    tabulate_rounds,
    needs_idle_machine=True,
)
OVERHEAD = Benchmark(measure_overhead, [{"num_arrays": _NUM_ARRAYS}], tabulate_overhead)
