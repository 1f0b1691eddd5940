"""Handmade result folders, and their reports."""

import csv
import io
import json
from pathlib import Path

from rich.console import Console

from fl_lowrank.compare.equal_bytes.fitting import RowFit
from simulations.config import default_run_config
from simulations.report.main import write_report
from simulations.storage.fits import write_fits
from simulations.storage.results import NAMES_FILE, RunFolder, folder_name
from simulations.storage.rows import read_facets

PLAIN = "identity()"


def write_labels(root, labels):
    """Store the labels of rows by their folders, as releases up to 0.25 did."""
    folder = RunFolder.named(str(root))
    folder.write(NAMES_FILE, (folder.read(NAMES_FILE) or {}) | labels)


def read_labels(root):
    """Return the label of each row, by its folder."""
    return {row: facets.label for row, facets in read_facets(root).items()}


def write_row(root, name, by_seed, *, rounds=2, counts=(), size=100, **settings):
    """Write runs with a constant accuracy, of which the balanced one is half."""
    write_labels(root, {folder_name(name): name})
    for seed, accuracy in by_seed.items():
        path = root / folder_name(name) / f"seed-{seed}"
        entry = {"accuracy": accuracy, "loss": 1 - accuracy}
        if counts:
            entry["balanced_accuracy"] = accuracy / 2
        RunFolder.named(str(path)).write_rounds(
            [
                entry | {"round": i, "bytes_up": size * bool(i)}
                for i in range(rounds + 1)
            ]
        )
        config = default_run_config() | settings | {"seed": seed, "num-rounds": rounds}
        partition = {"test_class_counts": counts} if counts else {}
        (path / "config.json").write_text(json.dumps({"run_config": config}))
        (path / "partition.json").write_text(json.dumps(partition))


def write_fitted(root, method, kilobytes, by_seed, miss=1.0, **swept):
    """Write a row of ``--uplink-bytes``, whose value for ``?`` is its size."""
    values = (f"{key}={value}" for key, value in swept.items())
    name = ", ".join([f"{method} for {kilobytes} kB", *values])
    spec = method.replace("?", str(kilobytes))
    write_row(root, name, by_seed, size=1000 * kilobytes * miss, uplink=spec, **swept)
    write_fits(root, {folder_name(name): RowFit(method, 1000 * kilobytes, spec)})
    for folder in map(RunFolder, (root / folder_name(name)).iterdir()):
        rounds = folder.read_rounds()
        folder.write_rounds([x | {"num_replies": min(x["round"], 1)} for x in rounds])


def report(root: Path) -> tuple[str, dict[str, dict]]:
    """Return the printed words, and the rows of summary.csv by setting."""
    shown = io.StringIO()
    write_report(root, Console(file=shown, width=80))
    with (root / "summary.csv").open(encoding="utf-8", newline="") as file:
        rows = list(csv.DictReader(file, quoting=csv.QUOTE_NONNUMERIC))
    text = " ".join(shown.getvalue().replace("│", " ").split())
    return text, {row["setting"]: row for row in rows}
