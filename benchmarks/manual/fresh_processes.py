"""What a round costs if SuperNodes start a real process for each message."""

import tempfile
import time
from math import prod
from pathlib import Path
from statistics import fmean

from tests.deployment.federation import Federation, bundle_app

from ..apps import legacy_apps
from ..apps.legacy_apps import NUM_CLIENTS, SHAPES
from .policy import Setup
from .results import Benchmark, Figures, Results, Settings, format_table, pair_runs

APPS: dict[str, Settings] = {
    "PyTorch CNN": {"framework": "torch", "secure": False},
    "NumPy app": {"framework": "numpy", "secure": False},
    "NumPy app under SecAgg+": {"framework": "numpy", "secure": True},
}
_NUM_ROUNDS = 3
_APP = Path(legacy_apps.__file__)


def _read_counters(federation: Federation, after_round: int) -> Figures:
    """Wait for a round's end; return the clock, and a client's CPU time and bytes."""
    federation.wait_for_round(after_round)
    nodes = federation.nodes
    return {
        "seconds": time.monotonic(),
        "cpu_seconds": fmean(node.count_cpu_seconds() for node in nodes),
        "up": fmean(node.relay.traffic().up for node in nodes),
        "down": fmean(node.relay.traffic().down for node in nodes),
    }


def measure(num_rounds: int = _NUM_ROUNDS, **settings: object) -> Figures:
    """Return the means of the rounds after the first."""
    with (
        tempfile.TemporaryDirectory() as folder,
        Federation(Path(folder), NUM_CLIENTS, num_cold_nodes=NUM_CLIENTS) as federation,
    ):
        federation.start_nodes()
        config = {"num-rounds": num_rounds}
        app = bundle_app(
            Path(folder, "app"), _APP, config, settings=settings, with_library=False
        )
        federation.start_run(app, config)
        first, last = (_read_counters(federation, x) for x in (1, num_rounds))
        models = {entry["std"] for entry in federation.results.read_rounds()}
        if len(models) <= num_rounds:  # a failed round keeps the model
            raise RuntimeError(federation.read_log())
    return {name: (last[name] - first[name]) / (num_rounds - 1) for name in first}


def describe(*, secure: bool, compressed: bool, **_: object) -> Setup | None:
    """Return the setup of a run."""
    return Setup(is_secure=secure) if compressed else None


def count_weights(app: Settings) -> int:
    """Return the size of the model of one of `APPS`."""
    return sum(map(prod, SHAPES[app["framework"]]))


def tabulate(results: Results) -> str:
    """Return two rows per app."""
    rows = []
    for name, app in APPS.items():
        title = f"{name}, {count_weights(app):,} weights"
        for flag in (False, True):
            cpu, seconds, up, down = (
                results.average(figure, **app, compressed=flag)
                for figure in ("cpu_seconds", "seconds", "up", "down")
            )
            labels = ("", "defaults") if flag else (title, "plain Flower")
            sizes = (f"{x / 1e3:.0f}" for x in (up, down))
            rows.append((*labels, f"{cpu:.1f} s", f"{seconds:.1f}", *sizes))
    headings = "App", "Messages", "CPU time per client and round", "Seconds per round"
    return format_table((*headings, "Uplink kB", "Downlink kB"), rows)


FRESH_PROCESSES = Benchmark(
    measure,
    pair_runs(APPS.values()),
    tabulate,
    needs_idle_machine=True,
    describe=describe,
)
