"""`compare_app`: chooses the runs of a comparison, and starts them one by one."""

from __future__ import annotations

import itertools
import os
import re
import shutil
import sys
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.errors import SettingError
from fl_lowrank.parsing.numbers import bits_per_second
from fl_lowrank.parsing.values import parse_int
from fl_lowrank.runtime import extras
from fl_lowrank.strategies import Compressed
from fl_lowrank.strategies.ledger import format_size

from .app import App, flatten, pack_app, read_app
from .comparison import Comparison
from .pairing import DEFAULTS
from .process import RUN_VARIABLE, Job, run_job
from .record import PLAIN, AppError, RunRecord
from .workspace import Workspace

_LARGE_FOLDER = 10**9
_STATUS_WIDTH = 30


def compare_app(
    app: str | os.PathLike[str] | ServerApp | Callable[[], Any],
    client: ClientApp | Callable[..., Any] | None = None,
    *,
    num_clients: int | None = None,
    num_rounds: int | None = None,
    run_config: Mapping[str, Any] | None = None,
    seeds: int = 1,
    presets: Sequence[str] = ("default", "compact"),
    uplinks: Sequence[str] = (),
    downlinks: Sequence[str] = (),
    bandwidths: Sequence[str] = (),
    tolerances: Mapping[str, float] | None = None,
    share: Sequence[str] = (),
    out: str | os.PathLike[str] | None = None,
) -> Comparison:
    """Run an unchanged app with plain Flower and with compression, in paired runs.

    Each run has a new process, and a temporary copy of the app's folder; for an app
    that is passed as objects, of the working directory. After Ctrl-C, the finished runs
    are returned. Print the result to see its table.

    Parameters
    ----------
    app : path, ServerApp or callable
        The folder of the app's ``pyproject.toml``, a ServerApp, or a function without
        arguments that builds a legacy strategy.
    client : ClientApp or callable, optional
        The ClientApp or ``client_fn``, unless ``app`` is a folder.
    num_clients : int, optional
        By default the number in ``pyproject.toml``, or else 10.
    num_rounds : int, optional
        The number of rounds of a legacy strategy. A ServerApp chooses its own.
    run_config : mapping, optional
        Overrides the run config.
    seeds : int
        The number of runs with each setting. A standard error needs at least two.
    presets, uplinks, downlinks : sequence of str
        The values of ``preset``, ``uplink`` and ``downlink`` of ``Compressed`` to try,
        each on its own. An app that compresses already also runs as it is.
    bandwidths : sequence of str
        Links for which the saved time is estimated: ``"5Mbit"``, or ``"5Mbit:20Mbit"``
        for uplink and downlink.
    tolerances : mapping, optional
        By how much metrics may get worse; see `Comparison.list_violations`.
    share : sequence of str
        Paths in the folder that all runs use in place, such as large datasets.
    out : path, optional
        A folder for the table, the JSON, the plots, and the log of each run.

    Raises
    ------
    AppError
        If the app cannot be loaded, or fails with plain Flower.
    SettingError, SpecError
        If an argument is invalid.
    """
    loaded = _load_app(app, client, num_rounds, flatten(run_config or {}))
    if num_clients is not None:
        count = parse_int("compare", "clients", num_clients, least=1)
        loaded = replace(loaded, num_clients=count)
    seeds = parse_int("compare", "seeds", seeds, least=1)
    settings = {
        **{name: {"preset": name} for name in _to_list(presets)},
        **{spec: {"uplink": spec} for spec in _to_list(uplinks)},
        **{f"downlink {spec}": {"downlink": spec} for spec in _to_list(downlinks)},
    }
    for arguments in settings.values():  # report mistakes before the first run
        Compressed(FedAvg(), **dict[str, Any](arguments))
    links = {text: _parse_link(text) for text in _to_list(bandwidths)}
    comparison = Comparison(loaded.num_clients, settings, links, dict(tolerances or {}))
    workspace = Workspace(loaded.folder, _to_list(share))
    if workspace.size > _LARGE_FOLDER:
        size = format_size(workspace.size)
        _show(f"Each run copies {size}; pass large inputs to --share to save time.\n")
    logs = None
    if out is not None:
        extras.load("matplotlib", "plots", "--out")
        logs = Path(out, "logs")
        logs.mkdir(parents=True, exist_ok=True)
    try:
        _run_all(comparison, loaded, seeds, workspace, logs)
    except KeyboardInterrupt:
        _show("interrupted\n")
        if not comparison.runs:
            raise
        comparison.is_interrupted = True
    if out is not None:
        comparison.save(out)
    return comparison


def _load_app(
    app: object, client: object, num_rounds: int | None, run_config: dict[str, Any]
) -> App:
    if RUN_VARIABLE in os.environ:
        raise AppError(
            "the app calls compare_app when it is imported; put that call under "
            'if __name__ == "__main__"'
        )
    if num_rounds is not None and isinstance(app, str | os.PathLike | ServerApp):
        raise SettingError(
            "expected num_rounds only with a legacy strategy, found an app that "
            "chooses its own rounds; set them in run_config"
        )
    if isinstance(app, str | os.PathLike):
        return read_app(Path(app).expanduser().resolve(), run_config)
    return pack_app(app, client, num_rounds, run_config)


def _run_all(
    comparison: Comparison,
    app: App,
    seeds: int,
    workspace: Workspace,
    logs: Path | None,
) -> None:
    """Add runs to a comparison. The first one shows what the app lacks to compress."""
    numbers = itertools.count(1)

    def run(name: str, job: Job) -> RunRecord:
        number = next(numbers)
        total = seeds * (len(comparison.settings) + 1) + 1
        title = f"Run {number} of {total}, {name}, seed {job.seed}: "
        stem = re.sub(r"\W+", "-", f"{number} {name:.40} seed {job.seed}")
        return _run_with_progress(job, workspace, title, logs and logs / f"{stem}.log")

    plain = run(PLAIN, Job(app, None, 0))
    if plain.error:
        raise AppError(f"the app fails with plain Flower:\n{plain.error}")
    comparison.runs[PLAIN] = [plain]
    comparison.list_violations()  # report an unknown metric now
    tried = [DEFAULTS | arguments for arguments in comparison.settings.values()]
    if plain.own_settings and plain.own_settings not in tried:
        comparison.settings = {"your settings": {}} | comparison.settings
    if not comparison.settings:
        raise SettingError("expected a preset or a spec string to try, found none")
    wraps_loop = plain.has_own_loop and not plain.own_settings
    for seed in range(seeds):
        if seed:
            comparison.runs[PLAIN].append(run(PLAIN, Job(app, None, seed)))
        for name, arguments in comparison.settings.items():
            settings = {**(arguments and DEFAULTS), **arguments, "seed": seed}
            record = run(name, Job(app, settings, seed, not plain.has_mod, wraps_loop))
            comparison.runs.setdefault(name, []).append(record)
        if not seed:
            comparison.repetition = run(f"{PLAIN} again", Job(app, None, 0))


def _run_with_progress(
    job: Job, workspace: Workspace, title: str, log: Path | None
) -> RunRecord:
    """Run a job with one line of progress, which terminals and notebooks update."""
    is_live = sys.stderr.isatty() or "ipykernel" in sys.modules
    start = f"\r{title}" if is_live else ""

    def show_status(status: str) -> None:
        if is_live and status:
            line = f"{start}{status:{_STATUS_WIDTH}}"
            _show(line[: shutil.get_terminal_size().columns])

    begin = time.monotonic()
    _show(title)
    record = run_job(job, workspace, show_status, log)
    show_status(" ")
    outcome = "failed" if record.error else f"{time.monotonic() - begin:.0f} s"
    _show(f"{start}{outcome}\n")
    return record


def _show(text: str) -> None:
    print(text, end="", file=sys.stderr, flush=True)


def _to_list(texts: Iterable[str]) -> list[str]:
    return [texts] if isinstance(texts, str) else list(map(str, texts))


def _parse_link(text: str) -> tuple[float, float]:
    up, _, down = text.partition(":")
    try:
        return bits_per_second(up), bits_per_second(down or up)
    except ValueError as error:
        raise SettingError(f"expected a link speed, found {text!r}; {error}") from None
