"""The dependencies in pyproject.toml match what the sources import."""

import importlib
import subprocess
import sys
import tomllib
from importlib.metadata import packages_distributions, requires
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

import simulations
from tests.support.sources import ROOT, imports, sources

PYPROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))
PROJECT = PYPROJECT["project"]


def declared(extra: str = "") -> set[str]:
    """Return the distributions that the project, or one of its extras, requires."""
    texts = (
        PROJECT["optional-dependencies"][extra] if extra else PROJECT["dependencies"]
    )
    found = set()
    for requirement in map(Requirement, texts):
        if requirement.name == PROJECT["name"]:
            found |= set().union(*map(declared, requirement.extras))
        else:
            found.add(canonicalize_name(requirement.name))
    return found


def installed_with(names: set[str]) -> set[str]:
    """Return these distributions and their installed transitive dependencies."""
    found: set[str] = set()
    waiting = list(names)
    while waiting:
        name = waiting.pop()
        if name in found:
            continue
        found.add(name)
        waiting += [
            canonicalize_name(r.name)
            for r in map(Requirement, requires(name) or [])
            if r.marker is None or r.marker.evaluate({"extra": ""})
        ]
    return found


def test_few_packages_beyond_flower_and_pytorch() -> None:
    base = installed_with({"flwr", "torch", "numpy"})
    assert len(installed_with(declared()) - base) <= 12


def test_library_imports_only_its_required_dependencies() -> None:
    installed = installed_with(declared())
    others = [
        package
        for package, distributions in packages_distributions().items()
        if not installed.intersection(map(canonicalize_name, distributions))
        and package not in sys.stdlib_module_names
    ]
    code = f"""
import sys
sys.modules.update(dict.fromkeys({others}))  # they cannot be imported
sys.path.insert(0, {str(ROOT)!r})
import fl_lowrank.research.ddp_comm_hooks, fl_lowrank.tools.testing
from fl_lowrank.clients import *
from fl_lowrank.strategies import *
assert "networkx" not in sys.modules  # PyTorch brings it, but it is slow to import
"""
    subprocess.run([sys.executable, "-c", code], check=True)


def test_simulations_declare_what_they_import() -> None:
    inside = {"fl_lowrank", "clients", "strategies", "simulations"}
    files: list[Path] = sources("simulations")
    names = {
        name.partition(".")[0]
        for path in files
        for level, name, _ in imports(path.read_text("utf-8"))
        if not level
    }
    distributions = packages_distributions()
    others = names - sys.stdlib_module_names - inside
    found = {canonicalize_name(distributions[name][0]) for name in others}
    # scikit-learn is built on scipy, and flwr[simulation] pins Ray where it has wheels.
    assert found - declared() - {"ray", "scipy"} <= declared("simulations")
    # requests and tqdm come with datasets.
    own = others - {"ray", "scipy", "flwr", "torch", "numpy", "requests", "tqdm"}
    assert own == set(simulations.PACKAGES)


def test_the_constraints_suit_every_build_of_pytorch() -> None:
    lines = (ROOT / "constraints.txt").read_text("utf-8").splitlines()
    pins = [Requirement(line) for line in lines if not line.startswith("#")]
    assert "torch" in {pin.name for pin in pins}
    assert not [x for x in pins if x.name.startswith(("cuda-", "nvidia-", "triton"))]
    assert not [x for x in pins if "+" in str(x.specifier)]  # as in 2.15.0+cpu


def test_flower_installs_what_the_app_imports() -> None:
    """Flower runs ``uv sync``, which also installs the default dependency groups."""
    (group,) = PYPROJECT["tool"]["uv"]["default-groups"]
    assert PYPROJECT["dependency-groups"][group] == [f"{PROJECT['name']}[simulations]"]


def test_simulations_package_imports_without_its_dependencies(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """``flwr run`` imports the package before it installs the dependencies."""
    for name in simulations.PACKAGES:
        monkeypatch.setitem(sys.modules, name, None)
    importlib.reload(simulations)


def test_a_missing_package_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "matplotlib", None)
    with pytest.raises(
        ImportError, match=r"needs matplotlib: run pip .*\[simulations\]"
    ):
        simulations.require_packages()
