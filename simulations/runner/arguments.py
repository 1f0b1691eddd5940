"""Read the arguments of ``fl-lowrank simulate``, and check them before any run starts.

The steps are `parsing` the command line, `merging` it with the folder's request, and
`listing` the runs. A resume repeats the last two under the planning lock.
"""

import argparse
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from importlib.util import find_spec
from logging import CRITICAL
from pathlib import Path

from fl_lowrank.errors import CompressionError, quiet
from fl_lowrank.parsing.values import parse_path

from ..data import LOCAL, NATURAL, load_unconverted
from ..data.partition import count_usable_owners
from ..errors import SimulationError
from ..experiments import Run
from ..server.strategy import build_strategy
from ..settings.sources import is_source, share_start_folder
from .cluster import check_cluster
from .exporting import Export
from .gpus import Placement, check_share, place_clients
from .imports import import_modules, merge_imports
from .listing import Listing, list_runs
from .local import count_cores
from .merging import merge_settings, read_request
from .outside import check_checkpoint, describe_places
from .parsing import Command, parse_command


@dataclass(frozen=True)
class Arguments(Listing):
    """The listed runs, and where they execute.

    Attributes
    ----------
    placements : Mapping[str, Placement]
        The GPUs for each device of the runs.
    gpu_share : float
        The fraction of a GPU that each client asks for; 0 chooses one.
    num_owners : int, optional
        The number of clients that a custom dataset's natural partition has.
    """

    command: Command
    engine: str
    num_jobs: int
    ray_address: str
    placements: Mapping[str, Placement]
    gpu_share: float
    num_owners: int | None

    @property
    def root(self) -> Path:
        """The result folder."""
        return self.command.root

    @property
    def resume(self) -> bool:
        """Whether the command has ``--resume``."""
        return bool(self.command.found.resume)

    def with_resume(self) -> Arguments:
        """Return the arguments with ``--resume``, to continue in the same folder."""
        found = argparse.Namespace(**vars(self.command.found) | {"resume": True})
        return replace(self, command=replace(self.command, found=found))


def read_arguments(argv: Sequence[str] | None = None) -> Arguments | Export:
    """Read the command line, which asks for runs or, with --write-app, for an app."""
    command = parse_command(argv)
    stored = read_request(command)
    found = argparse.Namespace(**vars(command.found) | stored.flags)
    names_cluster = "ray_address" in command.given_flags
    _print_lines(describe_places(stored, "" if names_cluster else found.ray_address))
    stored, notes = merge_imports(stored, command.imports)
    _print_lines(notes)
    import_modules(stored)
    request, given = merge_settings(stored, command)
    if "checkpoint" not in given:
        _print_lines(check_checkpoint(stored, command.root, command.words))
    with share_start_folder(request.start_folder):
        listing, num_owners = list_runs(request, given, command), None
        if request.num_clients is None:
            num_owners = _count_owners(listing.available_runs)
        if num_owners is not None:
            listing = list_runs(request, given, command, num_owners)
        check(listing.runs)
        if found.write_app is not None:
            return _read_export(found, listing.runs, command.root)
    if found.engine == "flower" and find_spec("ray") is None:
        _check_needs_no_ray(command, found.ray_address)
        print("Ray is not installed, so the runs use --engine loopback.")
        found.engine = "loopback"
    _check_engine(listing.all_runs, found.engine)
    if found.ray_address:
        _check_address(found.ray_address, found.engine)
    arguments = Arguments(
        **vars(listing),
        command=command,
        engine=found.engine,
        num_jobs=min(found.num_jobs, count_cores()),
        ray_address=found.ray_address,
        placements={},
        gpu_share=found.num_gpus_per_client if found.engine == "flower" else 0.0,
        num_owners=num_owners,
    )
    return _place_new_devices(arguments)


def reread_arguments(arguments: Arguments) -> Arguments:
    """Merge and list again, since another command may have extended the request.

    That command has checked the runs that it added. Only its own modules and devices,
    if any, remain to be imported and surveyed.
    """
    if not arguments.resume:
        return arguments
    command = arguments.command
    stored, _ = merge_imports(read_request(command), command.imports)
    import_modules(stored)
    request, given = merge_settings(stored, command)
    listing = list_runs(request, given, command, arguments.num_owners)
    _check_engine(listing.all_runs, arguments.engine)
    return _place_new_devices(replace(arguments, **vars(listing)))


def _print_lines(lines: Iterable[str]) -> None:
    for line in lines:
        print(line)


def _place_new_devices(arguments: Arguments) -> Arguments:
    """Survey the GPUs for each device of the runs that has no placement yet."""
    share, address = arguments.gpu_share, arguments.ray_address
    placements = {
        device: arguments.placements.get(device)
        or place_clients(device, share, address)
        for device in dict.fromkeys(run.settings.device for run in arguments.runs)
    }
    return replace(arguments, placements=placements)


def _check_needs_no_ray(command: Command, ray_address: str) -> None:
    """Reject the flags that ask for Ray, which is not installed."""
    if ray_address or "engine" in command.given_flags:
        flag = "--ray-address" if ray_address else "--engine flower"
        raise SimulationError(
            f"{flag} needs Ray, which is not installed: install flwr[simulation] where "
            "Ray has a build, or use --engine loopback without --ray-address."
        )


def _check_engine(runs: Sequence[Run], engine: str) -> None:
    """Reject runs that this command cannot execute."""
    if len(runs) > 1 and any(run.settings.checkpoint for run in runs):
        raise SimulationError(
            f"run config: a checkpoint belongs to one run, found {len(runs)} runs; "
            "select one setting and one seed, or omit checkpoint."
        )
    for run in runs:
        if run.sized_uplink and (run.settings.decentralised or run.settings.checkpoint):
            raise SimulationError(
                "--uplink-bytes works with neither --decentralised nor --checkpoint; "
                "omit one of the flags."
            )
    if any(run.settings.partition == LOCAL for run in runs):
        raise SimulationError(
            "run config: partition 'local' needs nodes with their own files, but all "
            "simulated clients would read the same file; add --write-app FOLDER for a "
            "deployment, or choose another partition."
        )
    if engine == "flower" and any(run.settings.client_speed for run in runs):
        raise SimulationError(
            "run config: client-speed needs a virtual clock, which the flower engine "
            "does not have; add --engine loopback."
        )


def _check_address(ray_address: str, engine: str) -> None:
    if engine != "flower":
        raise SimulationError(f"--ray-address needs --engine flower, found {engine}.")
    check_cluster(ray_address)


def _read_export(found: argparse.Namespace, runs: Sequence[Run], out: Path) -> Export:
    """Return the request of --write-app, and reject what an app cannot express."""
    folder = parse_path(found.write_app)
    if folder is None:
        raise SimulationError(
            f"--write-app expects a folder, found {found.write_app!r}."
        )
    if len(runs) > 1:
        raise SimulationError(
            f"--write-app: an app has the settings of one run, found {len(runs)} runs; "
            "select one setting and one seed."
        )
    for flag, value in (
        ("--resume", found.resume),
        ("--uplink-bytes", found.uplink_bytes),
        ("--ray-address", found.ray_address),
        ("--client-speed", runs[0].settings.client_speed),
    ):
        if value:
            raise SimulationError(
                f"--write-app: {flag} works only if this command trains; omit one of "
                "the two flags."
            )
    check_share(runs[0].settings.device, found.num_gpus_per_client)
    return Export(runs[0], folder.resolve(), out, found.num_gpus_per_client)


def _count_owners(runs: Sequence[Run]) -> int | None:
    """Count the clients of the custom datasets with the natural partition, if any.

    All runs get the lowest number, so that they remain comparable.
    """
    counts = []
    for settings in (run.settings for run in runs):
        if settings.partition == NATURAL and is_source(settings.dataset):
            owners = load_unconverted(settings.dataset, settings.train_samples).owners
            if owners is not None and (count := count_usable_owners(owners)):
                counts.append(count)
    return min(counts, default=None)


def check(runs: Sequence[Run]) -> None:
    """Reject invalid settings before any run starts."""
    for run in runs:
        if run.num_clients < 1:
            raise SimulationError(
                f"--num-clients must be at least 1, found {run.num_clients}."
            )
        try:
            with quiet(CRITICAL):  # warnings appear in each run's log
                build_strategy(run.settings)
        except CompressionError as error:
            raise SimulationError(f"run config: {error}") from error
