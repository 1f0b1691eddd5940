"""``--write-app``: write one run as a Flower app, and say how to start that app."""

import os
import shlex
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path

from fl_lowrank.compressors.plugins import MODULES, list_shared_modules

from ..config import SOURCE_KEYS
from ..data import LOCAL
from ..data.dataset import DATA_VARIABLE, data_folder
from ..errors import SimulationError
from ..experiments import Run
from ..settings.sources import START_FOLDER_VARIABLE, find_file, is_data_file, is_source
from ..storage.results import CHECKPOINT_FILE
from .app_folder import write_app
from .gpus import gpu_share
from .local_ray import CLUSTER_CONFIG, NO_REPORTS, THIS_MACHINE_ONLY
from .superlink import NO_TELEMETRY
from .toml_text import to_toml


@dataclass(frozen=True)
class Export:
    """A run to write into `folder`; the printed command stores results in `out`."""

    run: Run
    folder: Path
    out: Path
    num_gpus_per_client: float


def export_app(export: Export) -> str:
    """Write the app into a new or empty folder; return the instructions to print."""
    folder = export.folder
    instructions = "\n".join(_list_instructions(export))
    # These belong to one submission. In the app, every later run would share them.
    settings = replace(export.run.settings, out="", checkpoint="", evict="")
    if export.num_gpus_per_client:
        settings = replace(settings, device="cuda")
    try:
        if folder.exists() and any(folder.iterdir()):
            raise SimulationError(
                f"--write-app: expected a new or empty folder, found files in "
                f"{folder}; choose another folder."
            )
        write_app(folder, settings)
    except OSError as error:
        raise SimulationError(
            f"--write-app: cannot write into {folder} ({error.strerror}); choose "
            "another folder."
        ) from error
    return instructions


def _list_instructions(export: Export) -> Iterator[str]:
    settings = export.run.settings
    sources = list(filter(is_source, (getattr(settings, key) for key in SOURCE_KEYS)))
    shared, server_only = [settings.dataset, settings.model], [settings.strategy]
    if settings.partition == LOCAL:
        shared, server_only = [settings.model], [settings.dataset, settings.strategy]
    yield from export.run.notes
    yield f"Wrote the Flower app {export.folder}; nothing was trained."
    yield "\nFlower installs nothing for this app. Each machine needs:"
    yield "  fl-lowrank with its extra 'simulations'"
    needs = dict.fromkeys(
        map(_describe_source, (*filter(is_source, shared), *list_shared_modules()))
    )
    yield from (f"  {need}" for need in needs)
    for need in dict.fromkeys(map(_describe_source, filter(is_source, server_only))):
        if need not in needs:
            yield f"Only the server needs {need}"
    if settings.partition == LOCAL:
        yield "Each site keeps its own data, and needs none of the server's."
    yield "\nBefore Flower starts, apply these settings on each machine:"
    yield "  # Flower and Ray contact no other host."
    yield f"  test -e ~/{CLUSTER_CONFIG} || echo '{{}}' > ~/{CLUSTER_CONFIG}"
    yield _format_export(NO_REPORTS)
    yield _format_export(NO_TELEMETRY)
    yield _format_export({"FLWR_DISABLE_RUNTIME_DEPENDENCY_INSTALLATION": "1"})
    yield _format_export(THIS_MACHINE_ONLY) + "  # not for a cluster"
    if variables := _collect_user_variables(sources):
        yield "  # The app finds your code and data."
        yield _format_export(variables)
    yield from _list_commands(export)


def _list_commands(export: Export) -> Iterator[str]:
    run, settings = export.run, export.run.settings
    federation: dict[str, float] = {"num-supernodes": run.num_clients}
    federation["client-resources-num-cpus"] = 1
    if export.num_gpus_per_client:
        federation["client-resources-num-gpus"] = gpu_share(export.num_gpus_per_client)
    config = {
        "out": str(export.out),
        "checkpoint": settings.checkpoint,
        "evict": settings.evict,
    }
    command = shlex.join(["flwr", "run", str(export.folder)])
    node_config = f"partition-id (from 0), num-partitions={run.num_clients}"
    if settings.partition == LOCAL:
        node_config += ", and its own dataset"
    else:
        yield "\nTo simulate the clients:"
        clients = f"--federation-config {shlex.quote(to_toml(federation))}"
        yield f"  {command} {_format_flags(config)} {clients}"
    config["checkpoint"] = settings.checkpoint or str(export.out / CHECKPOINT_FILE)
    yield "\nIn a deployment, with the name of your SuperLink's connection:"
    yield f"  {command} CONNECTION {_format_flags(config)}"
    yield f"  Each SuperNode's node config has: {node_config}."
    yield "Afterwards, on the server:"
    yield f"  fl-lowrank simulate report {shlex.quote(str(export.out))}"


def _format_flags(config: dict[str, str]) -> str:
    given = to_toml({key: value for key, value in config.items() if value})
    return f"--stream --run-config {shlex.quote(given)}"


def _describe_source(source: str) -> str:
    path = find_file(source)
    if path is None:
        return f"the module {source.partition(':')[0]}"
    # The machine that submits a run needs no data.
    return str(path) if path.is_file() else f"{path} (not found on this machine)"


def _collect_user_variables(sources: list[str]) -> dict[str, str]:
    """Return the variables that the runner would pass on to Flower's processes."""
    variables = {DATA_VARIABLE: str(data_folder() or "")}
    if not all(map(is_data_file, sources)):
        variables[START_FOLDER_VARIABLE] = os.getcwd()
    if os.environ.get(MODULES):
        variables |= {key: os.environ.get(key, "") for key in (MODULES, "PYTHONPATH")}
    return {name: value for name, value in variables.items() if value}


def _format_export(variables: dict[str, str]) -> str:
    pairs = (f"{name}={shlex.quote(value)}" for name, value in variables.items())
    return f"  export {' '.join(pairs)}"
