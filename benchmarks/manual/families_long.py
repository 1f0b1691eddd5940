"""The runs of ``fl-lowrank simulate families-long`` on Ray, and the README's figure."""

from pathlib import Path

from fl_lowrank.compare.paper import drawing
from fl_lowrank.compare.paper.traffic_figure import plot_traffic
from simulations.experiments.families import FAMILIES_LONG
from simulations.experiments.tradeoff import BASELINE
from simulations.report.task_line import describe_task

from .picture import DIGEST_KEY, compute_digest
from .results import (
    SEEDS,
    Benchmark,
    Figures,
    Results,
    format_mean,
    format_table,
)
from .simulating import simulate_run
from .tradeoff import describe, format_ratios, list_gaps

_SEEDS = SEEDS[:3]
#: The settings that the README's table and figure show, and their names there.
_HIGHLIGHTS = {
    BASELINE: "uncompressed",
    "default": "default",
    "low-rank": "low-rank",
    "sparse dithering": "sparse dithering",
    "importance": "importance weights",
    "top-k": "top-k",
}


def measure(setting: str, seed: int, **overrides: str) -> Figures:
    """Return a run's results, and its accuracy and traffic at each evaluation."""
    summary = simulate_run(FAMILIES_LONG, setting, on_ray=True, seed=seed, **overrides)
    figures = {
        "accuracy": 100.0 * summary.last_accuracy,
        "loss": summary.loss[-1],
        "up": summary.bytes_up,
        "down": summary.bytes_down,
    }
    curve = summary.evaluated_rounds, summary.accuracy, summary.megabytes_sent
    for number, accuracy, megabytes in zip(*curve, strict=True):
        figures[f"accuracy {number}"] = 100.0 * accuracy
        figures[f"megabytes {number}"] = megabytes
    return figures


def _format_row(results: Results, setting: str) -> dict[str, str]:
    """Return the cells of a setting's row, by heading."""
    accuracy, loss, up, down = (
        results.average(name, setting=setting)
        for name in ("accuracy", "loss", "up", "down")
    )
    gap = format_mean(list_gaps(results, setting), "+.2f")
    uplink_ratio, total_ratio = format_ratios(results, setting)
    return {
        "Method": setting,
        "Accuracy": f"{accuracy:.2f}%",
        "Difference (pp)": "" if setting == BASELINE else gap,
        "Final test loss": f"{loss:.3f}",
        "Traffic": f"{(up + down) / 1e6:.1f} MB",
        "Uplink ratio": uplink_ratio,
        "Total ratio": total_ratio,
    }


def tabulate(results: Results) -> str:
    """Return one row per setting."""
    rows = [_format_row(results, setting) for setting in FAMILIES_LONG.settings]
    return format_table(list(rows[0]), (list(row.values()) for row in rows))


def tabulate_highlights(results: Results) -> str:
    """Return the README's table: the accuracy and the total ratio of six methods."""
    headings = "Method", "Accuracy", "Total ratio"
    rows = (
        _format_row(results, setting) | {"Method": title}
        for setting, title in _HIGHLIGHTS.items()
    )
    return format_table(headings, ([row[x] for x in headings] for row in rows))


def draw_curves(results: Results, path: Path) -> None:
    """Draw the mean accuracy against the total traffic, for the README's settings."""
    run = FAMILIES_LONG.runs({}, None)[0]
    step = run.settings.evaluate_every
    rounds = range(step, run.settings.num_rounds + 1, step)
    curves = {}
    for setting, title in _HIGHLIGHTS.items():
        megabytes, accuracy = (
            [results.average(f"{name} {number}", setting=setting) for number in rounds]
            for name in ("megabytes", "accuracy")
        )
        curves[title] = drawing.Curve(megabytes, accuracy)
    colors = {BASELINE: drawing.BASELINE_COLOR, "default": drawing.DEFAULT_COLOR}
    figure = plot_traffic(curves, "Test accuracy (%)", colors, size=(5.6, 2.8))
    task = describe_task(run.settings.to_run_config(), run.num_clients, _SEEDS)
    figure.suptitle(task, fontsize=7)
    digest = compute_digest(results, "accuracy", "up", "down")
    drawing.save_figure(figure, path, 200, {DIGEST_KEY: digest})


FAMILIES_ON_RAY = Benchmark(
    measure,
    [
        {"setting": setting, "seed": seed, **overrides}
        for seed in _SEEDS
        for setting, overrides in FAMILIES_LONG.settings.items()
    ],
    tabulate,
    needs_idle_machine=True,
    describe=describe,
)
