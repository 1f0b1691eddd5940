"""An environment with the newest Flower release.

``python -m tests.other_flower`` creates a virtual environment inside the current one.
It has its own Flower if there is a newer one, and shares all other packages.
"""

import subprocess
import sys
import sysconfig
import tomllib
import venv
from pathlib import Path

from packaging.requirements import Requirement

ROOT = Path(__file__).resolve().parents[1]
FOLDER = Path(sys.prefix) / "flower-newest"


def find_newest_python() -> Path | None:
    """Return the environment's Python, or None if it has not been created."""
    python = FOLDER / "bin" / "python"
    return python if python.exists() else None


def site_packages(folder: Path) -> Path:
    """Return the ``site-packages`` folder of an environment."""
    (found,) = folder.glob("lib/python*/site-packages")
    return found


def create_environment() -> None:
    """Create the environment, replacing an existing one."""
    venv.create(FOLDER, clear=True, symlinks=True)
    shared = sysconfig.get_path("purelib")
    (site_packages(FOLDER) / "shared.pth").write_text(f"{shared}\n")
    project = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
    (flower,) = (
        r for r in map(Requirement, project["dependencies"]) if r.name == "flwr"
    )
    pip = [FOLDER / "bin" / "python", "-m", "pip", "--disable-pip-version-check"]
    # pip treats the shared packages as installed, and adds only those that need another
    # version. Its warnings about conflicts, for example with mypy, are harmless and
    # hidden.
    done = subprocess.run(
        [*pip, "install", "--upgrade", f"flwr[simulation]{flower.specifier}"],
        capture_output=True,
        text=True,
    )
    if done.returncode:
        sys.exit(f"{done.stdout}{done.stderr}")


if __name__ == "__main__":
    create_environment()
