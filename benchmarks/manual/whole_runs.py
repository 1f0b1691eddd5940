"""Runs of ``fl-lowrank simulate`` to convergence, without Ray."""

from simulations.experiments import EXPERIMENTS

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

_BASELINE, _DEFAULT = "uncompressed", "default"
#: The measured rows and seeds of each experiment.
TASKS = {
    "niid-bench": ((_BASELINE, _DEFAULT), SEEDS[:1]),
    "cifar": ((_BASELINE, _DEFAULT, "compact"), SEEDS[:3]),
}


def measure(task: str, setting: str, seed: int) -> Figures:
    """Train one row; return its mean and final accuracy, final loss, and bytes."""
    summary = simulate_run(EXPERIMENTS[task], setting, seed=seed)
    return {
        "accuracy": 100.0 * summary.last_accuracy,
        "final": 100.0 * summary.accuracy[-1],
        "loss": summary.loss[-1],
        "bytes": summary.bytes_up + summary.bytes_down,
    }


def describe(task: str, setting: str, seed: int) -> Setup:
    """Return the setup of a run."""
    experiment = EXPERIMENTS[task]
    is_sampled = experiment.common.get("fraction-train", 1.0) < 1.0
    return Setup(experiment.settings[setting], has_absences=is_sampled)


def compare_row(
    results: Results, task: str, setting: str = _DEFAULT
) -> tuple[float, list[float]]:
    """Return a row's total ratio, and its difference in accuracy by seed."""
    own, plain = {"setting": setting}, {"setting": _BASELINE}
    ratio = results.divide(["bytes"], plain, own, task=task)
    return ratio, results.subtract("accuracy", own, plain, task=task)


def _format_figures(results: Results, task: str, setting: str) -> list[str]:
    accuracy, final, loss, size = (
        results.average(name, task=task, setting=setting)
        for name in ("accuracy", "final", "loss", "bytes")
    )
    return [f"{accuracy:.2f}%", f"{final:.2f}%", f"{loss:.3f}", f"{size / 1e6:.1f} MB"]


def tabulate(results: Results) -> str:
    """Return one line for each row of each experiment."""
    rows = []
    for task, (settings, _) in TASKS.items():
        for setting in settings:
            ratio, gaps = compare_row(results, task, setting)
            gap = "" if setting == _BASELINE else format_mean(gaps, "+.2f")
            figures = _format_figures(results, task, setting)
            rows.append([f"`{task}`", setting, *figures, f"{ratio:.0f}{TIMES}", gap])
    headings = "Experiment", "Row", "Accuracy", "Final accuracy", "Final test loss"
    return format_table((*headings, "Traffic", "Total ratio", "Difference (pp)"), rows)


WHOLE_RUNS = Benchmark(
    measure,
    [
        {"task": task, "setting": setting, "seed": seed}
        for task, (settings, seeds) in TASKS.items()
        for seed in seeds
        for setting in settings
    ],
    tabulate,
    describe=describe,
)
