"""The runs of ``fl-lowrank simulate tradeoff``, without Ray, and their figure."""

from collections.abc import Iterator
from pathlib import Path
from statistics import fmean

from fl_lowrank.compare.intervals import compute_standard_error
from simulations.experiments.tradeoff import BASELINE, SIZES, TRADEOFF
from simulations.report.task_line import describe_task
from simulations.report.tradeoff import Baseline, Point, TradeoffPanel, draw_tradeoff

from .picture import DIGEST_KEY, compute_digest
from .policy import Setup
from .results import (
    SEEDS,
    TIMES,
    Benchmark,
    Figures,
    Results,
    format_mean,
    format_table,
)
from .simulating import simulate_run

_SEEDS = SEEDS[:3]


def measure(setting: str, seed: int, **overrides: str) -> Figures:
    """Return a run's accuracy and bytes."""
    summary = simulate_run(TRADEOFF, setting, seed=seed, **overrides)
    sizes = {"up": summary.bytes_up, "down": summary.bytes_down}
    return {"accuracy": 100.0 * summary.last_accuracy, **sizes}


def describe(setting: str, seed: int, **overrides: str) -> Setup:
    """Return the setup of a run."""
    return Setup(overrides, has_absences=True)


def list_gaps(results: Results, setting: str) -> list[float]:
    """Return a setting's accuracy minus the uncompressed one, by seed."""
    return results.subtract("accuracy", {"setting": setting}, {"setting": BASELINE})


def format_ratios(results: Results, setting: str) -> Iterator[str]:
    """Yield a setting's uplink ratio, and then its total ratio."""
    for sizes in ("up",), ("up", "down"):
        ratio = results.divide(sizes, {"setting": BASELINE}, {"setting": setting})
        yield f"{ratio:.0f}{TIMES}"


def tabulate(results: Results) -> str:
    """Return one row per compressed setting."""
    accuracy = results.average("accuracy", setting=BASELINE)
    title = f"Setting ({BASELINE}: {accuracy:.1f}%)"
    rows = (
        [x, format_mean(list_gaps(results, x), "+.2f"), *format_ratios(results, x)]
        for x in SIZES
    )
    return format_table((title, "Difference (pp)", "Uplink ratio", "Total ratio"), rows)


def draw_families(results: Results, path: Path) -> None:
    """Draw the stored runs as the simulations' report does, and add their digest."""
    lines: dict[str, list[Point]] = {}
    for setting, size in SIZES.items():
        gaps = list_gaps(results, setting)
        megabytes = results.average("up", setting=setting) / 1e6
        point = Point(size.label, megabytes, fmean(gaps), compute_standard_error(gaps))
        lines.setdefault(size.family, []).append(point)
    baseline = Baseline(
        results.average("up", setting=BASELINE) / 1e6,
        results.average("accuracy", setting=BASELINE) / 100,
    )
    run = TRADEOFF.runs({}, None)[0]
    task = describe_task(run.settings.to_run_config(), run.num_clients, _SEEDS)
    metadata = {DIGEST_KEY: compute_digest(results, "accuracy", "up")}
    draw_tradeoff([path], [TradeoffPanel(lines, baseline)], task, metadata)


SIMULATED_TRADEOFF = Benchmark(
    measure,
    [
        {"setting": setting, "seed": seed, **overrides}
        for setting, overrides in TRADEOFF.settings.items()
        for seed in _SEEDS
    ],
    tabulate,
    describe=describe,
)
