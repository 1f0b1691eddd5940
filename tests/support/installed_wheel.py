"""Build the wheel, and install it in an environment without the clone."""

import subprocess
import sys
import sysconfig
from importlib.metadata import distributions
from pathlib import Path

import pytest

from tests.other_flower import ROOT, find_newest_python, site_packages


@pytest.fixture(scope="session")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("wheel")
    options = ["--wheel", "--no-isolation", "--outdir", str(folder), str(ROOT)]
    subprocess.run([sys.executable, "-m", "build", *options], check=True)
    (built,) = folder.glob("*.whl")
    return built


@pytest.fixture(scope="session")
def strangers_python(wheel: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Create an environment with the wheel, which shares all other packages."""
    return create_environment(tmp_path_factory.mktemp("environment"), str(wheel))


def create_environment(folder: Path, requirement: str) -> Path:
    """Install only fl-lowrank into a new environment, and return its Python."""
    subprocess.run(
        [sys.executable, "-m", "venv", "--without-pip", str(folder)], check=True
    )
    python = folder / "bin" / "python"
    newest = find_newest_python()
    dependencies = [Path(sysconfig.get_path("purelib"))]
    if newest is not None:
        dependencies.insert(0, site_packages(newest.parents[1]))
    # Python does not process .pth files in the folders that a .pth file lists, so the
    # editable install of the repository stays invisible.
    lines = "".join(f"{path}\n" for path in dependencies)
    (site_packages(folder) / "dependencies.pth").write_text(lines)
    pip = [sys.executable, "-m", "pip", "--disable-pip-version-check"]
    install = ["--python", str(python), "install", "--quiet", "--no-deps", "--no-index"]
    # The shared packages include the build backend, and the clone's own installation.
    install += ["--no-build-isolation", "--ignore-installed"]
    subprocess.run([*pip, *install, requirement], check=True)
    # Flower starts its helpers by name.
    flower = next(iter(distributions(name="flwr", path=list(map(str, dependencies)))))
    for command in flower.entry_points:
        call = f"from {command.module} import {command.attr}; {command.attr}()"
        script = folder / "bin" / command.name
        script.write_text(f"#!{python}\n{call}\n")
        script.chmod(0o755)
    return python
