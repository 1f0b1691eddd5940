"""`compare_app`: reads the arguments of a comparison, and carries it out."""

import os
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextvars import ContextVar
from dataclasses import replace
from pathlib import Path
from typing import Any

from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import FedAvg

from fl_lowrank import feedback
from fl_lowrank.defaults import AUTO, is_auto
from fl_lowrank.errors import SettingError
from fl_lowrank.parsing.numbers import bits_per_second
from fl_lowrank.parsing.values import parse_int
from fl_lowrank.runtime import extras
from fl_lowrank.strategies import Compressed
from fl_lowrank.strategies.reporting.formatting import format_size

from .comparison import Comparison
from .equal_bytes.sizes import combine_uplinks, parse_sizes, read_template
from .imports import Import, load_import
from .judging.direction import SIGNS
from .paper.facets import Facets
from .paper.own_names import LABELS_FILE
from .record import CONTROL, AppError
from .reporting.text import describe_changes
from .running.app import App, pack_app, read_app
from .running.configs import read_config, read_node_configs
from .running.guard import RUN_VARIABLE
from .running.progress import show
from .running.scripts import Scripts, is_script, read_scripts
from .running.workspace import Workspace
from .runs import Schedule
from .settings import DEFAULT, Setting, SizedSettings
from .storage.origin import Origin, describe_origin
from .storage.out_folder import OutFolder, is_only_for_results
from .storage.written import select_results

#: What precedes and follows the number in a request for more seeds.
COMMAND = ContextVar("COMMAND", default=("seeds=", ""))
_LARGE_FOLDER = 10**9


def compare_app(
    app: str | os.PathLike[str] | ServerApp | Callable[[], Any],
    client: ClientApp | Callable[..., Any] | None = None,
    *,
    num_clients: int | None = None,
    num_rounds: int | None = None,
    run_config: str | Mapping[str, Any] | None = None,
    node_configs: Sequence[str | Mapping[str, Any]] = (),
    arguments: Sequence[str] = (),
    client_commands: Sequence[str] = (),
    seeds: int = 1,
    control: bool = True,
    presets: Sequence[str] = ("default", "compact"),
    uplinks: Sequence[str] = (),
    downlinks: Sequence[str] = (),
    feedback_methods: Sequence[str] = (),
    uplink_bytes: Sequence[str | int] = (),
    imports: Sequence[str] = (),
    bandwidths: Sequence[str] = (),
    tolerances: Mapping[str, float] | None = None,
    directions: Mapping[str, str] | None = None,
    metric: str | None = None,
    share: Sequence[str] = (),
    out: str | os.PathLike[str] | None = None,
) -> Comparison:
    """Run an unchanged app with plain Flower and with compression, in paired runs.

    Each run has new processes, and a temporary copy of the app's folder; for an app
    that is passed as objects, of the working directory. After Ctrl-C, the finished runs
    are returned. Print the result to see its table.

    The runs of a folder's app start in that folder. If the first run misses a file that
    exists in the current folder above it, all runs start there instead.

    Runs with the same seed are paired: the global generators of Python, NumPy, PyTorch,
    TensorFlow and MLX are seeded for each message, and so is ``default_rng()``. The
    server has its own process, and so has each client script; other clients share one.
    Objects reach these processes through cloudpickle, with the globals that they use.

    A timeout counts only a client's own time, not its wait for the others. A late
    client is not interrupted, but its reply is dropped. A loop that polls until a
    deadline of its own gets every reply, in all runs.

    The copy of the folder omits ``.git`` and virtual environments. If the main script's
    path is absolute or leads out of the working directory, the scripts run in the main
    script's folder. On Windows without the right to create symbolic links, a shared
    folder is copied, and a large ``../data`` is missing.

    Parameters
    ----------
    app : path, ServerApp or callable
        The folder of the app's ``pyproject.toml``, a script (``"main.py"`` or
        ``"-m app.main"``), a ServerApp, or a function without arguments that builds a
        legacy strategy.
    client : ClientApp or callable, optional
        The ClientApp or ``client_fn``, unless ``app`` is a folder or script.
    num_clients : int, optional
        By default the size of the app's federation, or else 10.
    num_rounds : int, optional
        The number of rounds of a legacy strategy. A ServerApp chooses its own.
    run_config : mapping or str, optional
        Overrides the run config; a text is read as by ``flwr run``.
    node_configs : sequence of mapping or str
        The node config of each client, or one for all. ``{id}`` counts from 0.
    arguments : sequence of str
        The arguments of a script.
    client_commands : sequence of str
        For a script that calls ``start_server``: the command of each client, or one
        for all, such as ``"client.py --id {id}"``.
    seeds : int
        The number of runs with each setting. Measuring the noise needs at least two.
    control : bool
        Whether to add the noise control, which only rounds the updates to 16 bits.
    presets, uplinks, downlinks : sequence of str
        The values of ``preset``, ``uplink`` and ``downlink`` of ``Compressed`` to try,
        each on its own. An app that compresses already also runs as it is, and keeps
        its remaining settings in the other compressed runs.
    feedback_methods : sequence of str
        Error-feedback methods, with each of which all those settings run. By default
        the app's method applies, or ``"plain"`` if that method refuses the compressor.
    uplink_bytes : sequence of str or int
        Sizes of a client's mean message, such as ``"20kB"``, or ``"auto"`` for the
        default's. Each uplink with a ``?``, as in ``"topk(fraction=?)"``, and the
        uplink ``"auto"`` are fitted to each size. The fitted runs take their downlink
        from ``downlinks``, which may then have one value.
    imports : sequence of str
        Modules or ``.py`` files with custom compressors.
    bandwidths : sequence of str
        Links for which the saved time is estimated: ``"5Mbit"``, or ``"5Mbit:20Mbit"``
        for uplink and downlink.
    tolerances : mapping, optional
        By how much metrics may get worse; see `Comparison.list_violations`.
    directions : mapping, optional
        Whether ``"higher"`` or ``"lower"`` is better, for metrics with unusual names.
    metric : str, optional
        The metric of the paper's table and figure; by default that of the verdicts.
    share : sequence of str
        Paths in or next to the folder that all runs use in place, such as datasets.
        With ``["."]``, the folder is not copied.
    out : path, optional
        A folder for the table, the JSON, the plots, and the log of each run. It also
        keeps the finished runs, so that a later call only adds the missing seeds and
        settings. ``tolerances``, ``directions``, ``metric`` and ``bandwidths`` may
        differ in that call. Other options, other versions of fl-lowrank, Python,
        Flower, PyTorch or NumPy, and edited, added or removed files start over, and
        move the results to a subfolder ``earlier-N``. The files that count are those in
        the app's folder, and the imported modules that are not installed. Documents,
        hidden files other than ``.env``, shared data and files that the app writes do
        not count, and neither do environment variables. A file of ``imports`` counts
        only for the settings with its compressors, unless the app uses it too. A file
        ``labels.json`` in the folder renames settings and methods.

    Raises
    ------
    AppError
        If the app cannot be loaded, or fails with plain Flower.
    SettingError, SpecError
        If an argument is invalid.
    """
    if RUN_VARIABLE in os.environ:
        raise AppError(
            "the app calls compare_app when it is imported; put that call under "
            'if __name__ == "__main__"'
        )
    if num_clients is not None:
        num_clients = parse_int("compare", "clients", num_clients, least=1)
    loaded: App | Scripts
    if isinstance(app, str | os.PathLike) and is_script(os.fspath(app)):
        if run_config or node_configs or num_rounds or client:
            raise SettingError(
                "expected only arguments and client commands for a script, found a "
                "config, num_rounds or a client; pass the script's arguments after --"
            )
        commands = _to_list(client_commands)
        loaded = read_scripts(
            os.fspath(app), _to_list(arguments), commands, num_clients
        )
    elif arguments or client_commands:
        raise SettingError(
            "expected --client and arguments after -- only with a script such as "
            "server.py, found another kind of app; use --run-config and --clients"
        )
    else:
        loaded = _load_app(app, client, num_rounds, read_config(run_config or {}))
        loaded = _configure_clients(loaded, num_clients, node_configs)
    seeds = parse_int("compare", "seeds", seeds, least=1)
    modules = list(map(load_import, _to_list(imports)))
    fixed, sized = _list_settings(
        presets, uplinks, downlinks, feedback_methods, uplink_bytes, modules
    )
    links = {text: _parse_link(text) for text in _to_list(bandwidths)}
    # The first run tells the number of clients, since a script chooses its own.
    comparison = Comparison(0, {}, links, dict(tolerances or {}))
    comparison.directions = _check_directions(directions or {})
    comparison.metric = metric or ""
    comparison.app_name = loaded.folder.name
    comparison.command = COMMAND.get()
    share = _to_list(share)
    folder = None
    if out is not None:
        extras.load("matplotlib", "plots", "--out")
        Path(out).mkdir(parents=True, exist_ok=True)  # `share` may name it
        workspace, path = Workspace(loaded.folder, share), Path(out).resolve()
        holds_app = loaded.folder.is_relative_to(path)
        owns = not holds_app and is_only_for_results(path, workspace.list_outputs())
        origin = _describe_origin(loaded, share, workspace, modules, path, owns)
        rows = [*(x.name_key(modules) for x in fixed), *sized.list_keys()]
        rows += [CONTROL] * control
        folder = OutFolder(Path(out), origin, seeds, rows, owns_folder=owns)
    workspace = Workspace(loaded.folder, share)  # after earlier results have moved
    if workspace.size > _LARGE_FOLDER:
        size = format_size(workspace.size)
        show(f"Each run copies {size}; pass large inputs to --share to save time.\n")
    try:
        Schedule(
            comparison, loaded, workspace, folder, seeds, control, fixed, sized, modules
        ).run_all()
    except KeyboardInterrupt:
        show("interrupted\n")
        if not comparison.runs:
            raise
        comparison.is_interrupted = True
    finally:
        if comparison.changed_files and len(comparison.runs) < 2:  # perhaps no report
            show(f"{describe_changes(comparison.changed_files)}\n")
    if out is not None:
        comparison.save(out)
    return comparison


def _list_settings(
    presets: Sequence[str],
    uplinks: Sequence[str],
    downlinks: Sequence[str],
    feedback_methods: Sequence[str],
    uplink_bytes: Sequence[str | int],
    imports: Sequence[Import],
) -> tuple[list[Setting], SizedSettings]:
    """Return the settings that are given, and those to fit."""
    sizes, downlinks = parse_sizes(_to_list(uplink_bytes)), _to_list(downlinks)
    methods = (
        AUTO if sizes and is_auto(x) else read_template(x) or x
        for x in _to_list(uplinks)
    )
    rows = combine_uplinks(list(dict.fromkeys(methods)), sizes)
    settings = {name: {"preset": name} for name in _to_list(presets)}
    for spec in (row for row in rows if isinstance(row, str)):
        if sizes and spec == AUTO:
            settings[DEFAULT] = {"preset": DEFAULT}
        else:
            settings[spec] = {"uplink": spec}
    common = {}
    if not sizes:
        settings |= {f"downlink {spec}": {"downlink": spec} for spec in downlinks}
    elif len(downlinks) > 1:
        raise SettingError(
            "expected at most one --downlink with --uplink-bytes, found "
            f"{len(downlinks)}; run the command once for each"
        )
    elif downlinks:
        common["downlink"] = downlinks[0]
    named = (str(feedback.named(text)) for text in _to_list(feedback_methods))
    chosen = list(dict.fromkeys(named)) or [""]
    fixed = [
        Setting(Facets(name), arguments).with_feedback(method)
        for name, arguments in settings.items()
        for method in chosen
    ]
    for arguments in (*(x.arguments for x in fixed), common):  # report mistakes now
        Compressed(FedAvg(), **dict[str, Any](arguments))
    sized = [row for row in rows if not isinstance(row, str)]
    return fixed, SizedSettings(sized, common, chosen, imports)


def _load_app(
    app: object, client: object, num_rounds: int | None, run_config: dict[str, Any]
) -> App:
    if num_rounds is not None and isinstance(app, str | os.PathLike | ServerApp):
        raise SettingError(
            "expected num_rounds only with a legacy strategy, found an app that "
            "chooses its own rounds; set them in run_config"
        )
    if isinstance(app, str | os.PathLike):
        return read_app(Path(app).expanduser().resolve(), run_config)
    return pack_app(app, client, num_rounds, run_config)


def _configure_clients(
    app: App, num_clients: int | None, configs: Sequence[str | Mapping[str, Any]]
) -> App:
    configs = [configs] if isinstance(configs, str | Mapping) else configs
    count = num_clients or (len(configs) if len(configs) > 1 else app.num_clients)
    tables = read_node_configs(configs, count) if configs else None
    return replace(app, num_clients=count, node_configs=tables)


def _describe_origin(
    app: App | Scripts,
    share: Sequence[str],
    workspace: Workspace,
    imports: Sequence[Import],
    out: Path,
    owns_out: bool,
) -> Origin:
    """Return all that the runs of an app depend on, besides seeds and settings."""
    options: dict[str, object] = {"share": sorted(share), "folder": app.folder}
    options["clients"] = app.num_clients
    scripts = []
    caller = None
    if isinstance(app, Scripts):
        commands = [app.server, *app.clients]
        options["app"] = commands
        scripts = [x.target for x in commands if isinstance(x.target, Path)]
    else:
        options["app"] = app.digest or app.components
        options["run config"] = sorted(app.run_config.items())
        options["node configs"] = app.node_configs
        # The script that has pickled an app also holds the number of seeds.
        if app.digest and (main := getattr(sys.modules["__main__"], "__file__", None)):
            caller = Path(main).resolve()
    results = {*select_results(workspace.list_files()), out / LABELS_FILE}

    def is_ignored(path: Path) -> bool:
        is_output = owns_out and path.is_relative_to(out) and path.suffix != ".py"
        return is_output or path == caller or path in results

    sources = (path for x in imports for path in x.sources)
    return describe_origin(options, workspace, scripts, is_ignored, sources)


def _to_list(texts: Iterable[object]) -> list[str]:
    return [str(texts)] if isinstance(texts, str | int) else list(map(str, texts))


def _check_directions(directions: Mapping[str, str]) -> dict[str, str]:
    for metric, direction in directions.items():
        if direction not in SIGNS:
            raise SettingError(
                f'expected "higher" or "lower" as the direction of {metric!r}, found '
                f"{direction!r}; name the one that is better"
            )
    return dict(directions)


def _parse_link(text: str) -> tuple[float, float]:
    up, _, down = text.partition(":")
    try:
        return bits_per_second(up), bits_per_second(down or up)
    except ValueError as error:
        raise SettingError(f"expected a link speed, found {text!r}; {error}") from None
