"""An app that consists of scripts, and the commands that start them."""

import os
import re
import runpy
import shlex
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from fl_lowrank.errors import SettingError

from ..record import AppError
from .configs import assign, insert_id
from .workspace import Relocation

_INTERPRETER = re.compile(r"python[\d.]*(\.exe)?")


@dataclass(frozen=True)
class Command:
    """The absolute path of a script or the name of a module, and its arguments."""

    target: Path | str
    arguments: Sequence[str]

    def execute(self, relocation: Relocation) -> None:
        """Run the copy of the script as ``__main__`` of this process."""
        target = relocation.move(self.target)
        sys.argv = [str(target), *map(relocation.move_argument, self.arguments)]
        if isinstance(target, Path):
            sys.path.insert(0, str(target.parent))
            runpy.run_path(str(target), run_name="__main__")
        else:
            runpy.run_module(target, run_name="__main__", alter_sys=True)


@dataclass(frozen=True)
class Scripts:
    """A server and its clients; a simulation has no ``clients``.

    ``num_clients`` is the number that the user has asked for, if any.
    """

    folder: Path
    server: Command
    clients: Sequence[Command]
    num_clients: int | None


def is_script(app: str) -> bool:
    """Return whether a text names a script, or a module as in ``"-m app.main"``."""
    is_folder = Path(app).expanduser().is_dir()
    return not is_folder and (app.lower().endswith(".py") or app.startswith("-m "))


def read_scripts(
    app: str, arguments: Sequence[str], clients: Sequence[str], num_clients: int | None
) -> Scripts:
    """Find the scripts and the folder in which they run."""
    folder = Path.cwd()
    places = [folder]
    if app.startswith("-m "):
        server = Command(app.removeprefix("-m ").strip(), arguments)
    else:
        script = _find_script(app, places)
        if Path(app).expanduser().is_absolute() or not script.is_relative_to(folder):
            folder = script.parent
        places = [folder, script.parent, Path.cwd()]
        server = Command(script, arguments)
    if clients:
        clients = assign(clients, num_clients or len(clients), "--client")
    commands = [_parse_command(insert_id(x, i), places) for i, x in enumerate(clients)]
    for target in (command.target for command in commands):
        if isinstance(target, Path) and not target.is_relative_to(folder):
            raise AppError(
                f"expected all scripts in {folder}, which each run copies, found "
                f"{target}; start in a folder that holds them all, with relative paths"
            )
    return Scripts(folder, server, commands, num_clients)


def _parse_command(text: str, places: Sequence[Path]) -> Command:
    problem = (
        f'--client: expected a command such as "client.py --id {{id}}", found {text!r}'
    )
    try:
        # Where backslashes separate folders, they must not escape characters.
        words = shlex.split(text.replace("\\", "\\\\") if os.sep == "\\" else text)
    except ValueError as error:
        raise SettingError(f"{problem}: {error}") from None
    if words and _INTERPRETER.fullmatch(Path(words[0]).name):
        words = words[2:] if words[1:2] == ["-u"] else words[1:]
    match words:
        case ["-m", module, *arguments]:
            return Command(module, arguments)
        case [script, *arguments] if script.lower().endswith(".py"):
            return Command(_find_script(script, places), arguments)
    raise SettingError(
        f"{problem}; no shell runs it, so begin with a Python script or -m"
    )


def _find_script(name: str, places: Sequence[Path]) -> Path:
    for place in places:
        if (path := place / Path(name).expanduser()).is_file():
            return path.parent.resolve() / path.name
    raise AppError(f"expected the script {name} in {places[0]}, found no such file")
