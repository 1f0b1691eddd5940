"""One module for all of its import paths: those of earlier releases, and of a clone.

Each path yields the same module object, so classes, caches and patches are shared. The
internal modules of releases since 0.10 can still be imported, but a function in them
can change or disappear.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from importlib import import_module
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import find_spec
from pathlib import Path
from types import CodeType, ModuleType

from ..runtime.lazy_names import warn_deprecated

#: The current location of modules that earlier releases had at the top of the package.
MOVED = {
    name: f"{folder}.{name}"
    for folder, names in {
        "compressors": "decoders plugins",
        "research": "averaging bounds consensus ddp_comm_hooks importance mixing "
        "moments theory topology",
        "runtime": "default_device extras files mps parallel system",
        "tools": "allocate checks report testing vendor",
    }.items()
    for name in names.split()
}
#: Modules whose name has changed. Importing them by the old name warns.
_RENAMED = {
    "scheduled": "parsing.scheduled",
    "spec": "parsing.rules",
    "syntax": "parsing.syntax",
}
#: Inner packages and modules that have moved. Pickled strategies contain the old names.
_MOVED_INSIDE = {
    "simulations.local.client_data": "simulations.client_data",
    "simulations.local.devices": "simulations.common.devices",
    "simulations.local.seeding": "simulations.common.seeding",
    "simulations.runner.command": "simulations.common.command",
    "simulations.settings.task": "simulations.task",
    "strategies.legacy.secure_sum": "strategies.legacy.secure.sums",
    "strategies.legacy.secure_ways": "strategies.legacy.secure.ways",
    "strategies.links": "strategies.messaging",
    "strategies.messaging.precision_policy": "strategies.precision.policy",
    "strategies.messaging.sixteen_bits": "strategies.messaging.run_state",
} | {
    f"strategies.{old}{name}": f"strategies.{new}{name}"
    for old, new, names in (
        ("", "incoming.", "matching replies"),
        ("", "messaging.", "recovery"),
        ("", "reporting.", "advice error_floor initial_cost value_sizes"),
        ("", "running.", "asynchronous loop round_counter run"),
        ("aggregation.", "incoming.", "checks clipping reconstruction replies"),
        ("messaging.", "incoming.", "matching"),
        ("messaging.", "running.", "client_selection resending"),
        ("running.", "", "overrides settings"),
        ("messaging.", "precision.", "downlink_setting rate_control refactoring"),
        ("messaging.", "precision.", "uplink variates widening"),
    )
    for name in names.split()
}
_MOVED_INSIDE |= {
    f"simulations.{name}": f"simulations.{folder}.{name}"
    for folder, names in {
        "common": "command devices seeding",
        "local": "training",
        "messages": "client_failures connecting device_reports task_messages task_spec",
        "runner": "speeds",
        "server": "array_sizes preflight rounds server_data strategy trial",
        "settings": "options sources",
        "storage": "results",
    }.items()
    for name in names.split()
}
#: Modules that offer old names in addition to the current ones.
WITH_OLD_NAMES = {
    name: f"compat.{name}" for name in ("allocate", "consensus", "envelope")
}
#: Modules that have been split, and the modules that collect their names.
_SPLIT = {"flower.arrays": "compat.arrays", "model.encoding": "compat.encoding"}
#: Packages that are inside `fl_lowrank` in a wheel, and next to it in a clone.
_SIBLINGS = ("clients", "compare", "simulations", "strategies")


class _Alias(Loader):
    """Loads a module by importing it under its current name."""

    def __init__(self, target: str) -> None:
        self.target = target

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        """Return the finished target, so that no thread ever finds a placeholder."""
        if spec.name.removeprefix("fl_lowrank.") in _RENAMED:
            warn_deprecated(spec.name, self.target)
        module = import_module(self.target)
        self._target_spec = module.__spec__
        return module

    def exec_module(self, module: ModuleType) -> None:
        """Restore the target's spec, which the import system has overwritten."""
        module.__spec__ = self._target_spec

    def get_code(self, name: str) -> CodeType:
        """Return the code that ``python -m`` runs for the old name."""
        source = f"import runpy; runpy.run_module({self.target!r}, run_name=__name__)"
        return compile(source, name, "exec")


class Finder(MetaPathFinder):
    """Resolves the import paths that do not match a module's location."""

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """Return None for any module that the usual finders should look for."""
        top, _, rest = name.partition(".")
        if top == "fl_lowrank" and rest in _SIBLINGS and path:
            return PathFinder.find_spec(name, [*path, str(Path(path[0]).parent)])
        current = _find_current_name(top, rest)
        if current is None:
            return None
        # A finder holds the global import lock, and would deadlock if it waited for
        # another thread's import. `find_spec` imports the parent package, so it is used
        # only for modules inside a package that the old path has already imported.
        if top == "fl_lowrank" and "." not in rest:
            return ModuleSpec(name, _Alias(current))
        spec = find_spec(current)
        if spec is None:
            return None
        # ``python -m`` and ``flwr run`` need the path of the module's file.
        return ModuleSpec(name, _Alias(current), origin=spec.origin)


def _find_current_name(top: str, rest: str) -> str | None:
    """Return the current name of the module ``top.rest``, if that is another name."""
    if top in _SIBLINGS and rest:  # an app may have its own package of this name
        package = sys.modules.get(f"fl_lowrank.{top}")
        is_ours = package is not None and sys.modules.get(top) is package
        return f"fl_lowrank.{top}.{rest}" if is_ours else None
    if top != "fl_lowrank":
        return None
    if whole := WITH_OLD_NAMES.get(rest) or _RENAMED.get(rest) or _SPLIT.get(rest):
        return f"fl_lowrank.{whole}"
    for old, new in _MOVED_INSIDE.items():
        if f"{rest}.".startswith(f"{old}."):
            return f"fl_lowrank.{new}{rest.removeprefix(old)}"
    first, dot, inner = rest.partition(".")
    return f"fl_lowrank.{MOVED[first]}{dot}{inner}" if first in MOVED else None
