"""Keeps scripts from the addresses of Flower and Ray that their code names.

A run of scripts has a copy of this file as its ``sitecustomize``, which also reaches
the Python processes that a script starts. It imports only the standard library, so that
those start quickly. A guarded function calls its handler, or else ends the run.
"""

import os
import sys
import tempfile
from collections.abc import Callable, Sequence
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from importlib.util import module_from_spec
from pathlib import Path
from types import ModuleType
from typing import Any

#: The environment variable with the temporary folder of a run.
RUN_VARIABLE = "FL_LOWRANK_COMPARE_RUN"
#: The module with the copy's handlers. Another ``sitecustomize`` may have run the copy.
_INSTALLED = "_fl_lowrank_guard"
_GUARDED = {
    "flwr.client": ("start_client", "start_numpy_client"),
    "flwr.compat.client.app": ("start_client", "start_numpy_client"),
    "flwr.compat.client.grpc_client.connection": ("grpc_connection",),
    "flwr.compat.server.app": ("start_server",),
    "flwr.compat.server.grpc_bidi": ("start_grpc_server",),
    "flwr.compat.server.grpc_bidi.grpc_server": ("start_grpc_server",),
    "flwr.server": ("start_server",),
    "flwr.simulation": ("start_simulation", "run_simulation"),
    "flwr.simulation.legacy_app": ("start_simulation",),
    "flwr.simulation.run_simulation": ("run_simulation", "_run_simulation"),
    "ray": ("init", "client", "available_resources", "cluster_resources"),
    "ray.util": ("connect",),
}
#: By process ID and name, so that a forked process has no handlers.
_handlers: dict[tuple[int, str], Callable[..., Any]] = {}


def set_handlers(**handlers: Callable[..., Any]) -> None:
    """Choose what guarded functions do in this process."""
    installed = sys.modules[_INSTALLED].handlers
    installed.update({(os.getpid(), name): x for name, x in handlers.items()})


def abort_run(reason: str) -> None:
    """Let the command end all processes of this run, even if the app catches errors."""
    path = Path(os.environ[RUN_VARIABLE], "error")
    if not path.exists():
        publish(path, reason.encode(errors="replace"))


def publish(path: Path, data: bytes) -> None:
    """Create a file that other processes never see incomplete."""
    with tempfile.NamedTemporaryFile(dir=path.parent, delete=False) as file:
        file.write(data)
    os.replace(file.name, path)


def _guard_function(module: ModuleType, name: str) -> None:
    def call(*args: Any, **kwargs: Any) -> Any:
        if handler := _handlers.get((os.getpid(), name)):
            return handler(*args, **kwargs)
        reason = (
            "expected the main script itself to call start_server, start_simulation or "
            "run_simulation, and each script of --client to call start_client; found "
            f"another call of {module.__name__}.{name}, which could reach a real "
            "server. Pass the server's script, and the clients' commands with --client"
        )
        abort_run(reason)
        raise SystemExit(reason)

    call.__module__ = module.__name__
    call.__name__ = call.__qualname__ = name
    setattr(module, name, call)


class _Loader(SourceFileLoader):
    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        for name in _GUARDED[module.__name__]:
            _guard_function(module, name)


class _Finder:
    """Guards a module when it is imported, before others can copy its names."""

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name, path) if name in _GUARDED else None
        if spec is not None and spec.origin is not None:
            spec.loader = _Loader(name, spec.origin)
        return spec


def _run_hidden_sitecustomize() -> None:
    """Run the environment's own ``sitecustomize``, whose place this file has taken."""
    # That module may look for a hidden one too, and must not find this file.
    sys.path[:] = [entry for entry in sys.path if Path(entry) != Path(__file__).parent]
    spec = PathFinder.find_spec("sitecustomize")
    if spec is not None and spec.loader is not None:
        spec.loader.exec_module(module_from_spec(spec))


if __name__ == "sitecustomize":
    sys.modules[_INSTALLED] = ModuleType(_INSTALLED)
    vars(sys.modules[_INSTALLED])["handlers"] = _handlers
    sys.meta_path.insert(0, _Finder())
    _run_hidden_sitecustomize()
