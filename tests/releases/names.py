"""Lists the public names with their signatures, and finds changes that break callers.

A signature is a list of parameters as a definition writes them, such as
``["x", "*", "seed=0"]``. A name that cannot be called has the signature None.
"""

import dataclasses
import inspect
import pkgutil
import re
from annotationlib import Format
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType
from typing import TypeAliasType

type Signature = list[str] | None

_REFERENCE = Path(__file__).parents[2] / "docs" / "reference"
_PACKAGES = "fl_lowrank", "clients", "strategies", "compare"
_MARKERS = "/", "*"


def _format_parameter(parameter: inspect.Parameter) -> str:
    """Write a parameter without its annotation, and a default only if it is simple."""
    value = parameter.default
    name = str(parameter.replace(annotation=parameter.empty, default=parameter.empty))
    if value is parameter.empty:
        return name
    is_simple = value is None or isinstance(value, int | float | str | bytes)
    return f"{name}={repr(value) if is_simple else '...'}"


def describe_signature(value: object) -> Signature:
    """Return the parameters of a function or class, without their annotations."""
    if isinstance(value, TypeAliasType):
        value = value.__value__
    if not callable(value):
        return None
    try:
        signature = inspect.signature(value, annotation_format=Format.FORWARDREF)
    except ValueError:  # a class with a built-in constructor
        return None
    words, previous = [], None
    for p in signature.parameters.values():
        if previous == p.POSITIONAL_ONLY and p.kind != previous:
            words.append("/")
        if p.kind == p.KEYWORD_ONLY and previous not in (p.kind, p.VAR_POSITIONAL):
            words.append("*")
        words.append(_format_parameter(p))
        previous = p.kind
    return [*words, "/"] if previous == inspect.Parameter.POSITIONAL_ONLY else words


def _list_exports(module: ModuleType) -> list[str]:
    if hasattr(module, "__all__"):
        return sorted(module.__all__)
    return sorted(
        name
        for name, value in vars(module).items()
        if not name.startswith("_")
        and getattr(value, "__module__", None) == module.__name__
    )


def list_members(cls: type) -> list[str]:
    """Return the public attributes and fields that this library gives a class."""
    names = set[str]()
    for base in cls.__mro__:
        if base.__module__.partition(".")[0] in _PACKAGES:
            names.update(vars(base))
    if dataclasses.is_dataclass(cls):
        names.update(field.name for field in dataclasses.fields(cls))
    return sorted(name for name in names if not name.startswith("_"))


def list_public_names() -> dict[str, Signature]:
    """Return the exports of the API reference's modules, and their classes' members."""
    text = "".join(path.read_text("utf-8") for path in _REFERENCE.glob("*.rst"))
    names = {}
    for module in sorted(set(re.findall(r"automodule:: (\S+)", text))):
        for export in _list_exports(pkgutil.resolve_name(module)):
            name = f"{module}:{export}"
            value = pkgutil.resolve_name(name)
            names[name] = describe_signature(value)
            for member in list_members(value) if inspect.isclass(value) else ():
                attribute = getattr(value, member, None)
                names[f"{name}.{member}"] = describe_signature(attribute)
    return names


def find_signature(name: str) -> Signature:
    """Return today's signature of a listed name; raise if the name is gone."""
    parent, _, member = name.rpartition(".")
    if ":" in parent and member in list_members(cls := pkgutil.resolve_name(parent)):
        return describe_signature(getattr(cls, member, None))
    return describe_signature(pkgutil.resolve_name(name))


def _split_defaults(words: list[str]) -> dict[str, str]:
    """Return each parameter's default; an empty string if it has none."""
    parts = (word.partition("=") for word in words if word not in _MARKERS)
    return {name: default for name, _, default in parts}


def _list_positional(words: list[str]) -> list[str]:
    end = next((i for i, word in enumerate(words) if word[0] == "*"), len(words))
    return list(_split_defaults(words[:end]))


def _list_positional_only(words: list[str]) -> list[str]:
    return _list_positional(words[: words.index("/")]) if "/" in words else []


def list_breaking_changes(old: Signature, new: Signature) -> Iterator[str]:
    """Yield the reasons why a call that was valid would fail, or mean another thing."""
    if old is None:
        return
    if new is None:
        yield "can no longer be called"
        return
    before, now = _split_defaults(old), _split_defaults(new)
    for name, default in before.items():
        if name not in now:
            yield f"{name} is gone"
        elif default and not now[name]:
            yield f"{name} is now required"
        elif default and default != now[name]:
            yield f"the default of {name} was {default}, and is {now[name]}"
    for name, default in now.items():
        if name not in before and not default and name[0] != "*":
            yield f"{name} is new and required"
    positions = _list_positional(new)
    for i, name in enumerate(_list_positional(old)):
        if name in now and positions[i : i + 1] != [name]:
            yield f"{name} has lost its position"
    for name in _list_positional_only(new):
        if name in before and name not in _list_positional_only(old):
            yield f"{name} can no longer be passed by keyword"
