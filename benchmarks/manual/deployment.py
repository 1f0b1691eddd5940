"""The duration of a round and the bytes on a socket, with a real SuperLink."""

from __future__ import annotations

import tempfile
from dataclasses import replace
from pathlib import Path
from statistics import median

from fl_lowrank.defaults import AUTO
from simulations.runner.app_folder import copy_app
from tests.deployment.counting_proxy import Link
from tests.deployment.federation import Federation

from .. import sockets
from .results import Benchmark, Figures, Results, format_table, pair_runs

#: Mbit/s of the uplink and the downlink.
LINKS = [(5, 20), (100, 100)]
_TRIP_SECONDS = 0.04
_CONFIG = {
    **{"dataset": "fashion-mnist", "model": "cnn", "train-samples": 2000, "lr": 0.05},
    **{"local-steps": 20, "batch-size": 32, "fraction-evaluate": 0.0},
    **{"num-rounds": 4, "evaluate-every": 4},
}
_NUM_ARRAYS = 122
_WAYS = {
    "FedAvg": "plain Flower",
    "default": "defaults",
    "identity()": '`uplink="identity()"`',
}


def measure_rounds(mbit_up: int, mbit_down: int, *, compressed: bool) -> Figures:
    """Return the median seconds and the mean bytes per client of rounds 2 to 4."""
    config = _CONFIG | {"uplink": AUTO if compressed else "none"}
    link = Link(_TRIP_SECONDS, mbit_up, mbit_down)
    with tempfile.TemporaryDirectory() as folder:
        with Federation(Path(folder), 2, network=link, num_cold_nodes=2) as federation:
            federation.start_nodes()
            federation.start_run(copy_app(Path(folder, "app")), config)
            federation.wait_for_round(1)
            relay = federation.nodes[0].relay
            before = relay.traffic()
            if federation.wait_for_end() != "finished:completed":
                raise RuntimeError(federation.read_log())
            sent = relay.traffic().since(before)
        rounds = federation.results.read_rounds()[2:]
    sizes = {"up": sent.up / len(rounds), "down": sent.down / len(rounds)}
    return {"seconds": median(entry["seconds"] for entry in rounds), **sizes}


def tabulate_rounds(results: Results) -> str:
    """Return two rows per link."""
    rows = []
    for up, down in LINKS:
        for flag in (False, True):
            seconds, *sizes = (
                results.average(figure, mbit_up=up, compressed=flag)
                for figure in ("seconds", "up", "down")
            )
            labels = ("", "defaults") if flag else (f"{up} / {down}", "plain Flower")
            rows.append((*labels, f"{seconds:.1f}", *(f"{x / 1e6:.2f}" for x in sizes)))
    headings = "Mbit/s up / down", "Messages", "Seconds per round"
    return format_table((*headings, "Uplink MB", "Downlink MB"), rows)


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


SLOW_LINKS = Benchmark(
    measure_rounds,
    pair_runs({"mbit_up": up, "mbit_down": down} for up, down in LINKS),
    tabulate_rounds,
    needs_idle_machine=True,
)
OVERHEAD = Benchmark(measure_overhead, [{"num_arrays": _NUM_ARRAYS}], tabulate_overhead)
