"""What a resume takes from outside its folder: places, and the user's files."""

import os
import shlex
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from ..errors import SimulationError
from ..storage.results import RunFolder, read_configs
from ..storage.user_files import hash_file, hash_user_files
from .request import Request


def describe_places(stored: Request, ray_address: str) -> Iterator[str]:
    """Name the start folder and the cluster that a resume takes from its request."""
    if stored.start_folder != os.getcwd():
        yield (
            f"Your files and modules are read from {stored.start_folder}, where the "
            "first command was started."
        )
    if ray_address:
        yield f"Using the folder's --ray-address {ray_address}."


def check_checkpoint(stored: Request, root: Path, words: Sequence[str]) -> list[str]:
    """Return the line that names a stored checkpoint outside the folder, if any.

    A folder that has moved is refused, because a copy would overwrite the checkpoint of
    its original. `words` are the arguments of the command.
    """
    text = stored.settings.get("checkpoint", [""])[0]
    checkpoint = Path(text)
    if not text or checkpoint.resolve().is_relative_to(root.resolve()):
        return []
    for folder, config in read_configs(root).items():
        before = Path(config["run_config"].get("out", folder))
        if before.resolve() == folder.resolve():
            continue
        if checkpoint.is_relative_to(before):  # the folder has its own copy
            checkpoint = folder / checkpoint.relative_to(before)
        command = ["fl-lowrank", "simulate", *words, "--checkpoint", str(checkpoint)]
        raise SimulationError(
            f"{folder} was moved or copied from {before}, and a resume would overwrite "
            f"the checkpoint {text} outside it. Name the checkpoint to use: "
            f"{shlex.join(command)}"
        )
    return [f"Using the checkpoint {checkpoint}, which is outside the folder."]


def describe_changed_files(root: Path) -> Iterator[str]:
    """Warn of each of the user's files that has changed since a run used it."""
    outdated: dict[str, list[Path]] = {}
    for folder, config in read_configs(root).items():
        for name, versions in RunFolder(folder).read_file_versions().items():
            current = _hash_current_file(name, config["run_config"])
            if current is not None and set(versions.values()) != {current}:
                outdated.setdefault(name, []).append(folder)
    for name, folders in outdated.items():
        remedy = "choose another --name"
        if root not in folders:
            runs = ", ".join(folder.relative_to(root).as_posix() for folder in folders)
            remedy = f"remove these subfolders of {root}, and resume: {runs}"
        yield (
            f"Warning: {name} has changed, and rounds that used an earlier version "
            f"were not repeated. For results of the current version alone, {remedy}"
        )


def _hash_current_file(name: str, run_config: Mapping[str, Any]) -> str | None:
    """Hash a file that a run has used, or the ``--import`` that has replaced it."""
    in_use = hash_user_files(run_config)
    if name not in in_use:
        for other, digest in in_use.items():
            if Path(other).name == Path(name).name:
                return digest
    return hash_file(name)
