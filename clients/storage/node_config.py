"""Finds the keys of fl-lowrank in a node config, however they are spelled."""

import re
from collections.abc import Iterator, Mapping

_PREFIX = "fllowrank"


def normalize_key(key: str) -> str:
    """Return a key without its case and its separators."""
    return re.sub(r"[-_.]", "", key).lower()


def list_own_items(node_config: Mapping[str, object]) -> list[tuple[str, object]]:
    """Return the entries that begin with the library's name, also those in tables."""
    items = _flatten(node_config, "")
    return [item for item in items if normalize_key(item[0]).startswith(_PREFIX)]


def list_values(node_config: Mapping[str, object], key: str) -> list[object]:
    """Return the values of all spellings of a key."""
    wanted, items = normalize_key(key), list_own_items(node_config)
    return [value for name, value in items if normalize_key(name) == wanted]


def _flatten(table: Mapping[str, object], path: str) -> Iterator[tuple[str, object]]:
    for key, value in table.items():
        if isinstance(value, Mapping):
            yield from _flatten(value, f"{path}{key}.")
        else:
            yield f"{path}{key}", value
