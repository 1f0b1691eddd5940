"""``fl-lowrank simulate papers``: list or measure the claims, with their verdicts."""

import argparse
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path

import torch
from rich.console import Console

from fl_lowrank.parsing import command as typed

from ..common.command import run_command
from ..common.console import create_console
from ..data import prepare_datasets
from ..errors import SimulationError
from ..runner.gpus import use_usable_gpus
from ..storage.results import folder_name
from .measured import Measured
from .studies import STUDIES
from .study import Settings
from .table import markdown_table, results_file, terminal_table, with_tables
from .training import RUNS

_IN_WHEEL = Path(__file__).with_name("published")
_IN_CLONE = Path(__file__).parents[2] / "docs" / "papers"
#: The stored results that the documentation shows.
PUBLISHED = _IN_WHEEL if _IN_WHEEL.is_dir() else _IN_CLONE


def main(argv: Sequence[str] | None = None) -> int:
    """List the claims, or measure those of one paper."""
    return run_command(lambda: _run(argv, create_console()))


def _run(argv: Sequence[str] | None, console: Console) -> None:
    found = _parser().parse_args(typed.normalize_flags(argv))
    if found.write is not None:
        path = Path(found.write)
        if not path.is_file():
            raise SimulationError(
                f"--write expects an existing Markdown file, found none at {path}."
            )
        text = path.read_text("utf-8")
        path.write_text(with_tables(text, published_table), encoding="utf-8")
    elif found.paper is None:
        for name, study in STUDIES.items():
            measured = Measured(results_file(PUBLISHED, name))
            console.print(terminal_table(name, study, measured))
    else:
        study = STUDIES[found.paper]
        settings = dict(study.settings(found.full))
        if found.short:
            settings |= study.short
        out = Path(found.out)
        measured = Measured(results_file(out, found.paper))
        prepare_datasets(
            setting.dataset
            for key, setting in settings.items()
            if setting.dataset is not None and key not in measured
        )
        with _claim_results(found.paper, out), use_usable_gpus("auto"):
            _measure(found.paper, settings, out, console)


@contextmanager
def _claim_results(name: str, out: Path) -> Iterator[None]:
    """Refuse a second command on one paper, which would overwrite the results."""
    # Flower takes seconds to import, and listing the claims does not need it.
    from ..storage.locks import check_unclaimed, claim_runs, lock_planning

    path = results_file(out, name)
    with ExitStack() as stack:
        with lock_planning(out):
            check_unclaimed(out, [path])
            stack.enter_context(claim_runs(out, {path: {}}))
        yield


def published_table(name: str) -> str:
    """Return a paper's Markdown table, built from the stored results."""
    return markdown_table(name, STUDIES[name], Measured(results_file(PUBLISHED, name)))


def _measure(name: str, settings: Settings, out: Path, console: Console) -> None:
    study, measured = STUDIES[name], Measured(results_file(out, name))
    left = {key: setting for key, setting in settings.items() if key not in measured}
    if len(left) < len(settings):
        known = len(settings) - len(left)
        console.print(
            f"{known} of {len(settings)} settings are already measured in {out}."
        )
    torch.set_num_threads(1)  # the tensors are small
    for number, (key, setting) in enumerate(left.items(), 1):
        console.print(f"{number} of {len(left)}: {key}")
        folder = out / RUNS / name / folder_name(key)
        measured.add(key, partial(setting.measure, folder))
    console.print(terminal_table(name, study, measured))
    study.draw(measured, out / f"{name}.png")
    console.print(f"Results: {results_file(out, name)}; plot: {out / name}.png")


def _parser() -> argparse.ArgumentParser:
    parser = typed.Parser(
        prog="fl-lowrank simulate papers",
        description="Without a paper name: list the papers' claims, the stored "
        "results and the verdicts. With a name: measure that paper's claims, which "
        "takes a few minutes.",
    )
    parser.add_argument(
        "paper",
        nargs="?",
        type=typed.one_of(STUDIES),
        choices=list(STUDIES),
        help="paper whose claims to measure",
    )
    parser.add_argument(
        "--short",
        action="store_true",
        help="also train the paper's networks on fewer and smaller images (about ten "
        "minutes per network)",
    )
    parser.add_argument(
        "--full",
        action="store_true",
        help="also train the paper's networks at full size (hours; a GPU is "
        "recommended)",
    )
    parser.add_argument(
        "--out",
        default="runs/papers",
        help="results folder; results that it already holds are not measured again "
        "(default: %(default)s)",
    )
    parser.add_argument(
        "--write",
        metavar="FILE",
        help="regenerate the tables in a Markdown file from the stored results",
    )
    return parser
