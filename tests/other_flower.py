"""Environments with the oldest supported and the newest Flower release.

``python -m tests.other_flower oldest`` (or ``newest``) creates a virtual environment
inside the current one. It has its own Flower, and shares all other packages.
"""

import subprocess
import sys
import sysconfig
import tomllib
import venv
from pathlib import Path
from typing import Literal

from packaging.requirements import Requirement
from packaging.version import Version

ROOT = Path(__file__).resolve().parents[1]

type Which = Literal["oldest", "newest"]


def python_with(which: Which) -> Path | None:
    """Return the environment's Python, or None if it has not been created."""
    python = _folder(which) / "bin" / "python"
    return python if python.exists() else None


def site_packages(folder: Path) -> Path:
    """Return the ``site-packages`` folder of an environment."""
    (found,) = folder.glob("lib/python*/site-packages")
    return found


def oldest_version() -> Version:
    """Return the lower bound for Flower in pyproject.toml."""
    (bound,) = (s.version for s in _requirement().specifier if s.operator == ">=")
    return Version(bound)


def make(which: Which) -> None:
    """Create an environment, replacing an existing one."""
    folder = _folder(which)
    venv.create(folder, clear=True, symlinks=True)
    shared = sysconfig.get_path("purelib")
    (site_packages(folder) / "shared.pth").write_text(f"{shared}\n")
    newest = f"flwr[simulation]{_requirement().specifier}"
    wanted = f"flwr=={oldest_version()}" if which == "oldest" else newest
    pip = [folder / "bin" / "python", "-m", "pip", "--disable-pip-version-check"]
    # pip treats the shared packages as installed, and adds only those that need another
    # version. Its warnings about conflicts, for example with mypy, are harmless and
    # hidden.
    done = subprocess.run(
        [*pip, "install", "--upgrade", wanted], capture_output=True, text=True
    )
    if done.returncode:
        sys.exit(f"{done.stdout}{done.stderr}")


def _folder(which: Which) -> Path:
    return Path(sys.prefix) / f"flower-{which}"


def _requirement() -> Requirement:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
    found = map(Requirement, project["dependencies"])
    return next(r for r in found if r.name == "flwr")


if __name__ == "__main__":
    make("oldest" if sys.argv[1] == "oldest" else "newest")
