"""Run configs, node configs and federations, in the forms that Flower reads."""

import os
import re
import sys
import tomllib
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from fl_lowrank.clients.storage.base import NODE_KEY
from fl_lowrank.errors import SettingError

_ASSIGNMENT = re.compile(r"""[^\s=]+=(?:'[^']*'|"[^"]*"|\S+)""")


def read_config(config: str | Mapping[str, Any]) -> dict[str, Any]:
    """Read ``key=value`` pairs or a TOML file as ``flwr run`` does, or a mapping."""
    if not isinstance(config, str):
        return flatten(config)
    try:
        if config.endswith(".toml"):
            return flatten(tomllib.loads(Path(config).expanduser().read_text("utf-8")))
        table = tomllib.loads("\n".join(_ASSIGNMENT.findall(config)))
    except (OSError, ValueError) as error:
        raise SettingError(
            "expected a TOML file, or pairs with quoted strings such as "
            f"\"rounds=5 model='cnn'\", found {config!r}: {error}"
        ) from None
    if rest := _ASSIGNMENT.sub("", config).strip(",; \t\n"):
        print(f"Ignoring {rest!r}, as Flower does; write key=value.", file=sys.stderr)
    return flatten(table)


def read_node_configs(
    configs: Sequence[str | Mapping[str, Any]], num_clients: int
) -> list[dict[str, Any]]:
    """Return the node config of each client."""
    tables = []
    for index, config in enumerate(assign(configs, num_clients, "--node-config")):
        table = read_config(insert_id(config, index))
        table.pop(NODE_KEY, None)  # a trial must not touch a deployed client's state
        tables.append({key: insert_id(value, index) for key, value in table.items()})
    return tables


def assign(values: Sequence[Any], num_clients: int, option: str) -> list[Any]:
    """Return each client's value of an option; a single value applies to all."""
    if len(values) not in (1, num_clients):
        raise SettingError(
            f"expected {option} once, or once for each of {num_clients} clients, found "
            f"it {len(values)} times; change --clients"
        )
    return list(values) if len(values) > 1 else [values[0]] * num_clients


def insert_id(value: Any, index: int) -> Any:
    """Replace ``{id}`` in a text by a client's number; other braces stay."""
    return value.replace("{id}", str(index)) if isinstance(value, str) else value


def read_federation_size(federations: Mapping[str, Any]) -> object:
    """Return the size of the default federation, or None if it has none.

    The first ``flwr run`` moves an app's ``federations`` to Flower's own config.
    """
    if not federations:
        try:
            home = Path(os.environ.get("FLWR_HOME") or "~/.flwr").expanduser()
            text = (home / "config.toml").read_text("utf-8")
            federations = tomllib.loads(text).get("superlink", {})
        except OSError, RuntimeError, ValueError:  # Flower cannot read it either
            return None
    flat = flatten(federations)
    return flat.get(f"{flat.get('default')}.options.num-supernodes")


def flatten(table: Mapping[str, Any], prefix: str = "") -> dict[str, Any]:
    """Join the keys of nested tables with dots, as Flower does."""
    flat = {}
    for key, value in table.items():
        if isinstance(value, Mapping):
            flat.update(flatten(value, f"{prefix}{key}."))
        else:
            flat[prefix + key] = value
    return flat
