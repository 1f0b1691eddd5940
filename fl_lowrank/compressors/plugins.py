"""Registration of third-party compressors, so that spec strings can name them.

A package declares its compressors as entry points. Every process in which the package
is installed then finds them, whether server, client or tool::

    [project.entry-points."fl_lowrank.compressors"]
    thirds = "my_package:Thirds"

A compressor defined inside an app is registered in a module that both client and server
import::

    fl_lowrank.register(Thirds)
"""

import importlib
import os
import re
import sys
from contextlib import nullcontext, suppress
from functools import cache, lru_cache
from importlib.metadata import entry_points, packages_distributions
from inspect import isabstract
from logging import WARNING
from pathlib import Path
from sysconfig import get_path
from threading import RLock

from ..errors import SettingError, SpecError, log
from ..types import Compressor
from .builtin import BY_NAME
from .registry import CLASSES
from .registry import register as register

GROUP = "fl_lowrank.compressors"
#: Environment variable that lists modules to load compressors from; child processes
#: inherit it.
MODULES = "FL_LOWRANK_IMPORT"

#: A plugin requirement in a request: the compressor's name and its package.
_REQUIREMENT = re.compile(r"([a-z][a-z0-9_]{0,99})=([\w.-]{1,100})")

#: Names of the compressors that come with this package.
BUILTIN_NAMES = frozenset(BY_NAME)
#: Reentrant, because a plugin may parse spec strings while it is being imported.
_lock = RLock()
_loaded = False


def register_parts(compressor: Compressor, *, strict: bool = True) -> None:
    """Register the class of a compressor, and those of its nested compressors.

    With ``strict=False``, a class that cannot be registered, such as one without a
    name, is skipped; spec strings then cannot refer to it.
    """
    for value in vars(compressor).values():
        if isinstance(value, Compressor):
            register_parts(value, strict=strict)
    if not _is_builtin(type(compressor)):
        with nullcontext() if strict else suppress(SettingError):
            register(type(compressor))


def _is_builtin(cls: type) -> bool:
    return cls.__module__.startswith(f"{__package__}.")


def register_module(name: str) -> None:
    """Import a module or a ``.py`` file, and register the compressors in it.

    Raises
    ------
    ImportError
        If there is no such module.
    SettingError
        If there are no compressors in it.
    """
    if name.lower().endswith(".py"):
        from ..runtime.user_modules import import_file

        if not os.path.isfile(name):
            raise ImportError(f"no such file: {name}")
        module = import_file(Path(name).resolve())
    else:
        module = importlib.import_module(name)
    found = [
        value
        for value in vars(module).values()
        if isinstance(value, type)
        and issubclass(value, Compressor)
        and not isabstract(value)
        and not _is_builtin(value)
    ]
    if not found:
        msg = (
            f"{name}: expected a module with custom compressors, found none; define "
            "or import them in that module"
        )
        raise SettingError(msg)
    for cls in found:
        register(cls)


def share_module(name: str) -> None:
    """Register a module's compressors here and in future child processes.

    Raises
    ------
    ImportError, SettingError
        See `register_module`.
    """
    register_module(name)
    if name.lower().endswith(".py"):
        _add_to_environment(MODULES, os.path.abspath(name).replace(",", "%2C"), ",")
        return
    top = name.partition(".")[0]
    where = Path(sys.modules[top].__file__ or top)
    folder = where.parents[where.name == "__init__.py"]
    if str(folder) not in (get_path("purelib"), get_path("platlib")):
        _add_to_environment("PYTHONPATH", str(folder), os.pathsep)
    _add_to_environment(MODULES, name, ",")


def list_shared_modules() -> list[str]:
    """Return the modules and files of `MODULES`, in which ``%2C`` means a comma."""
    names = os.environ.get(MODULES, "").split(",")
    return [name.replace("%2C", ",") for name in names if name]


def _add_to_environment(variable: str, text: str, separator: str) -> None:
    existing = filter(None, os.environ.get(variable, "").split(separator))
    os.environ[variable] = separator.join(dict.fromkeys([text, *existing]))


def load() -> None:
    """Register the compressors of installed plugins, once per process."""
    global _loaded
    with _lock:
        if _loaded:
            return
        _loaded = True
        for module in list_shared_modules():
            register_module(module)
        for point in entry_points(group=GROUP):
            try:
                register(point.load())
            except Exception as error:  # a broken package must not hide others
                where = point.dist.name if point.dist else point.value
                text = "the compressor %r of %s cannot be used: %s"
                log(WARNING, text, point.name, where, error)


@lru_cache
def needs(text: str) -> tuple[str, ...]:
    """List the third-party compressors in a spec string, as ``name=package``.

    The spec string must have been parsed before, so that its compressors are
    registered.
    """
    others = (name for name in CLASSES if name not in BUILTIN_NAMES)
    return tuple(
        f"{name}={_package(CLASSES[name])}"
        for name in others
        if re.search(rf"\b{name}\(", text)
    )


@cache
def _package(cls: type) -> str:
    """Return the distribution that provides a class, or else the class's module."""
    top = cls.__module__.partition(".")[0]
    return packages_distributions().get(top, [cls.__module__])[0]


@lru_cache  # compressors are never unregistered
def require(needed: tuple[str, ...]) -> None:
    """Check that the compressors listed by `needs` are available in this process.

    Raises
    ------
    SpecError
        If one is missing; the message names the package to install.
    """
    for found in filter(None, map(_REQUIREMENT.fullmatch, needed)):
        name, package = found.groups()
        if name not in CLASSES:
            load()
        if name not in CLASSES:
            msg = (
                f"the server requests the compressor {name!r}, which is unknown here; "
                f"it is in {package}: install that where this client runs, or "
                "register it in the ClientApp's module"
            )
            raise SpecError(msg)
