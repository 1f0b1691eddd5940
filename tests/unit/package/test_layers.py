"""Imports respect the layers of the architecture.

`PACKAGES` defines the layers of the repository, and `TIERS` those inside `fl_lowrank`.
A new module of `fl_lowrank` fails the test until it is added to `TIERS`.
"""

import re
import subprocess
import sys
from graphlib import TopologicalSorter

import pytest

from tests.support.sources import (
    ROOT,
    imports,
    list_dependencies,
    list_library_modules,
    sources,
)

#: What a package may import besides the standard library and, relatively, itself.
PACKAGES: dict[str, set[str]] = {
    "fl_lowrank": {
        *("torch", "numpy", "constriction", "zlib_ng", "psutil", "networkx", "cvxpy"),
    },
    "clients": {"fl_lowrank", "filelock", "flwr", "torch", "numpy"},
    "strategies": {"fl_lowrank", "flwr", "torch", "numpy"},
    "compare": {
        "fl_lowrank",
        "flwr",
        "torch",
        "numpy",
        "cloudpickle",
        "matplotlib",
        "psutil",
        "rich",
    },
    "simulations": {
        *("fl_lowrank", "flwr"),
        *("flwr_datasets", "datasets", "torch", "torchvision", "numpy", "sklearn"),
        *("scipy", "matplotlib", "networkx", "rich", "psutil", "PIL"),
        *("joblib", "pandas", "ray", "charset_normalizer", "pooch"),
        *("requests", "tqdm"),
    },
}

#: The packages that are imported as parts of `fl_lowrank`, and who may import each.
SIBLINGS = {
    "fl_lowrank.clients": {"compare", "simulations"},
    "fl_lowrank.strategies": {"compare", "simulations"},
    "fl_lowrank.compare": {"simulations"},
    "fl_lowrank.simulations": {"simulations"},
}

#: Folders that may import more than their package.
FOLDERS = {
    "fl_lowrank/flower/": {"flwr"},
    "fl_lowrank/legacy/": {"flwr"},
    "fl_lowrank/tools/report/": {"rich"},
    "fl_lowrank/tools/testing/": {"flwr", "pytest"},
}

#: From the bottom up: a module imports from lower tiers, and from its own package.
TIERS: tuple[tuple[str, ...], ...] = (
    ("errors",),
    ("capabilities", "initial_model", "runtime", "sampling"),
    ("rng", "codecs", "plan"),
    ("numerics",),
    ("types",),
    ("research.bounds", "research.topology", "schedules"),
    ("research.importance", "research.mixing", "wire"),
    ("compressors",),
    ("parsing",),
    ("defaults", "feedback", "limits"),
    ("research.theory", "model"),
    ("research.averaging", "flower"),
    ("feedback_state",),
    ("research.consensus", "downlink", "research.moments"),
    ("research.ddp_comm_hooks", "tools"),
    ("__main__", "legacy"),
)
#: Converts what earlier releases have stored, at every tier; it has none itself.
BOUNDARY = "compat"
TIER = {name: number for number, names in enumerate(TIERS) for name in names}

#: The folders and modules of `simulations`, from the bottom up.
SIMULATION_LAYERS = (
    *("errors", "main", "common", "settings", "data", "models", "local", "task"),
    *("config", "messages", "client_data", "storage", "server", "experiments"),
    *("report", "runner", "decentralised", "client_app", "server_app", "papers"),
    *("loopback", "lossy", "moments", "__main__", "__init__"),
)

#: The folders and modules of `compare`, from the bottom up. Those of one layer do not
#: import each other.
COMPARE_LAYERS = (
    ("feedback", "imports", "intervals", "record", "wording"),
    ("equal_bytes", "paper"),
    ("running", "judging"),
    ("storage",),
    ("reporting", "settings"),
    ("comparison",),
    ("runs",),
    ("api",),
    ("command", "__init__"),
)

Import = tuple[str, str, int]  # what, level and line


def package_faults(package: str, where: str, source: str) -> list[str]:
    """Return one line for each import that the package's layer forbids."""
    allowed = PACKAGES[package] | sys.stdlib_module_names
    depth = where.count("/")
    for folder, more in FOLDERS.items():
        if where.startswith(folder):
            allowed = allowed | more
    faults = []
    for level, name, line in imports(source):
        top = name.partition(".")[0]
        if package not in SIBLINGS.get(".".join(name.split(".")[:2]), PACKAGES):
            faults.append(f"{where}:{line}: {package} may not import {name}")
        elif level > depth:
            faults.append(f"{where}:{line}: {'.' * level}{name} leaves {package}")
        elif level == 0 and top not in allowed:
            faults.append(
                f"{where}:{line}: {package} may not import {top}; it may import "
                f"{', '.join(sorted(PACKAGES[package]))}"
            )
    return faults


def unit_of(parts: list[str]) -> str:
    """Return the key of a module of `fl_lowrank` in `TIERS`."""
    return ".".join(parts[:2] if parts[0] == "research" else parts[:1])


def tier_faults(where: str, source: str) -> list[str]:
    """Return one line for each import inside `fl_lowrank` that goes up or sideways."""
    inside = where.removesuffix(".py").split("/")[1:]
    own = unit_of(inside)
    if own.endswith("__init__") or own == BOUNDARY:
        return []
    if own not in TIER:
        return [f"{where}: {own} has no tier; add it to TIERS in test_layers.py"]
    faults = []
    for level, name, line in imports(source):
        if not level or name == "__version__":
            continue
        other = unit_of([*inside[:-level], *name.split(".")])
        if other == BOUNDARY:
            continue
        if other not in TIER:
            faults.append(f"{where}:{line}: {other} has no tier; add it to TIERS")
        elif other != own and TIER[other] >= TIER[own]:
            faults.append(
                f"{where}:{line}: {own} (tier {TIER[own]}) may not import {other} "
                f"(tier {TIER[other]})"
            )
    return faults


@pytest.mark.parametrize("package", PACKAGES)
def test_imports_respect_the_layers(package: str) -> None:
    faults = []
    for path in sources(package):
        where = path.relative_to(ROOT).as_posix()
        faults += package_faults(package, where, path.read_text())
        if package == "fl_lowrank":
            faults += tier_faults(where, path.read_text())
    assert not faults, "\n".join(faults)


def test_a_folder_of_the_server_imports_no_higher_one() -> None:
    order = ["incoming", "precision", "messaging", "aggregation", "running"]
    lowest = ["checkpoint", "inner", "nodes", "reporting"]
    for folder in order + lowest:
        higher = order[order.index(folder) + 1 if folder in order else 1 :]
        for path in (ROOT / "strategies" / folder).glob("*.py"):
            assert not [x for x in higher if f"from ..{x}" in path.read_text()], path


def test_no_imports_form_a_cycle_even_through_lazy_names() -> None:
    graph = {x: list_dependencies(x, with_lazy=True) for x in list_library_modules()}
    assert "fl_lowrank.clients.serving" in graph["fl_lowrank.clients.pipeline"]
    # Compressors decode each other's payloads through the table that lists them all.
    assert "fl_lowrank.compressors.dense" in graph.pop("fl_lowrank.compressors.builtin")
    TopologicalSorter(graph).prepare()  # raises CycleError, which names the modules


def test_storage_imports_no_other_part_of_the_clients() -> None:
    storage = "fl_lowrank.clients.storage"
    for module in list_library_modules():
        if module.startswith(storage):
            for name in list_dependencies(module, with_lazy=True):
                assert name.startswith(storage) or ".clients" not in name, module


def test_the_simulations_import_only_their_lower_layers() -> None:
    upward = set()
    for path in sources("simulations"):
        inside = path.relative_to(ROOT / "simulations").with_suffix("").parts
        assert inside[0] in SIMULATION_LAYERS, f"add {inside[0]} to SIMULATION_LAYERS"
        higher = SIMULATION_LAYERS[SIMULATION_LAYERS.index(inside[0]) + 1 :]
        for level, name, _ in imports(path.read_text()):
            if level == len(inside) or name.startswith("fl_lowrank.simulations."):
                other = name.removeprefix("fl_lowrank.simulations.").split(".")[0]
                if other in higher:
                    upward.add(("/".join(inside), other))
    # Without Ray, the runner executes both apps in its own processes.
    assert upward == {("runner/in_process", x) for x in ("client_app", "server_app")}


def test_compare_imports_only_its_lower_layers() -> None:
    layer = {x: number for number, names in enumerate(COMPARE_LAYERS) for x in names}
    for path in sources("compare"):
        inside = path.relative_to(ROOT / "compare").with_suffix("").parts
        assert inside[0] in layer, f"add {inside[0]} to COMPARE_LAYERS"
        for level, name, line in imports(path.read_text()):
            if level == len(inside):
                other = name.split(".")[0]
                assert layer[other] < layer[inside[0]], f"{path}:{line} imports {other}"


@pytest.mark.parametrize("package", PACKAGES)
def test_each_package_has_source_files(package: str) -> None:
    assert len(sources(package)) >= 3


def test_every_tier_exists() -> None:
    for name in TIER:
        at = ROOT / "fl_lowrank" / name.replace(".", "/")
        assert at.is_dir() or at.with_suffix(".py").exists(), f"{name} in TIERS is gone"


@pytest.mark.parametrize(
    ("where", "source", "fault"),
    [
        (
            "clients/compression.py",
            "import strategies",
            "clients may not import strategies",
        ),
        (
            "clients/compression.py",
            "from clients import x",
            "clients may not import clients",
        ),
        ("clients/compression.py", "from ..strategies import x", "leaves clients"),
        ("strategies/a.py", "from clients.b import c", "may not import clients"),
        ("fl_lowrank/a.py", "import flwr.app", "fl_lowrank may not import flwr"),
        (
            "fl_lowrank/codecs/a.py",
            "def f():\n    from flwr import b",
            "fl_lowrank/codecs/a.py:2: fl_lowrank may not import flwr",
        ),
        ("fl_lowrank/a.py", "from fl_lowrank.b import c", "not import fl_lowrank"),
        ("strategies/a.py", "import fl_lowrank.compare", "strategies may not import"),
        ("compare/a.py", "import simulations", "compare may not import simulations"),
        ("simulations/a.py", "import tests", "simulations may not import tests"),
    ],
)
def test_forbidden_import_is_reported(where: str, source: str, fault: str) -> None:
    (line,) = package_faults(where.partition("/")[0], where, source)
    assert fault in line


@pytest.mark.parametrize(
    ("where", "source", "fault"),
    [
        (
            "fl_lowrank/wire/payloads.py",
            "from ..compressors import x",
            "may not import comp",
        ),
        (
            "fl_lowrank/wire/payloads.py",
            "from .. import model",
            "may not import model",
        ),
        ("fl_lowrank/codecs/a.py", "from .. import wire", "may not import wire"),
        ("fl_lowrank/codecs/a.py", "from ..tools.b import c", "may not import tools"),
        ("fl_lowrank/new.py", "import torch", "new has no tier"),
        ("fl_lowrank/wire/payloads.py", "from ..new import x", "new has no tier"),
    ],
)
def test_tier_violation_is_reported(where: str, source: str, fault: str) -> None:
    (line,) = tier_faults(where, source)
    assert fault in line


def test_allowed_imports_pass() -> None:
    assert not tier_faults("fl_lowrank/codecs/a.py", "from .b import c")
    assert not tier_faults("fl_lowrank/codecs/a.py", "from ..errors import c")
    assert not tier_faults("fl_lowrank/wire/payloads.py", "from ..codecs import bits")
    assert not package_faults(
        "simulations", "simulations/a.py", "import fl_lowrank.clients.compression"
    )


def test_a_default_run_imports_no_optional_feature() -> None:
    code = """
import sys
from flwr.serverapp.strategy import FedAvg
from fl_lowrank.clients import CompressionMod
from fl_lowrank.strategies import Compressed

assert not [name for name in sys.modules if name.startswith("fl_lowrank.tools")]
from tests.support.small_runs import train

assert train(Compressed(FedAvg()), num_rounds=3).arrays
print(*(name for name in sys.modules if name.startswith("fl_lowrank.")))
"""
    output = subprocess.check_output([sys.executable, "-c", code], cwd=ROOT, text=True)
    optional = r"research|(?<!incoming\.)checks|moment|consensus|gossip|decentralised"
    assert "fl_lowrank.plan.rules" in output.split()
    assert not [name for name in output.split() if re.search(optional, name)]
