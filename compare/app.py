"""An app's components and run config, from its ``pyproject.toml`` or from objects."""

from __future__ import annotations

import re
import tomllib
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from pkgutil import resolve_name
from typing import Any

import cloudpickle
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp

from .record import AppError

DEFAULT_CLIENTS = 10
_COUNT_KEY = re.compile(r"(.*\.)?num[-_](clients|partitions|supernodes)")


@dataclass(frozen=True)
class App:
    """An app that another process can load.

    ``components`` holds its ServerApp and ClientApp, by import path or pickled.
    """

    folder: Path
    components: tuple[str, str] | bytes
    run_config: dict[str, Any]
    num_clients: int = DEFAULT_CLIENTS

    def load(self) -> tuple[ServerApp, ClientApp]:
        """Import or unpickle the components."""
        if isinstance(self.components, bytes):
            server, client = cloudpickle.loads(self.components)
        else:
            server, client = map(resolve_name, self.components)
        if not (isinstance(server, ServerApp) and isinstance(client, ClientApp)):
            raise AppError(
                f"expected a ServerApp and a ClientApp, found a {type(server).__name__}"
                f" and a {type(client).__name__}; check [tool.flwr.app.components]"
            )
        return server, client


def read_app(folder: Path, overrides: Mapping[str, Any]) -> App:
    """Read the app in a folder, without importing it."""
    path = folder / "pyproject.toml"
    try:
        flower = tomllib.loads(path.read_text("utf-8-sig"))["tool"]["flwr"]
        names = flower["app"]["components"]
        components = str(names["serverapp"]), str(names["clientapp"])
    except ValueError as error:
        raise AppError(f"expected valid TOML in {path}, found: {error}") from None
    except (OSError, KeyError, TypeError) as error:
        missing = "such file" if isinstance(error, OSError) else "such entries"
        raise AppError(
            "expected a Flower app, with serverapp and clientapp under "
            f"[tool.flwr.app.components] in {path}, found no {missing}. Pass the "
            "folder that you pass to `flwr run`; in a script, call "
            "fl_lowrank.compare.compare_app"
        ) from None
    config = flatten(flower["app"].get("config", {}))
    if unknown := sorted(overrides.keys() - config.keys()):
        raise AppError(
            f"expected keys of the app's run config ({', '.join(config)}), found "
            f"{', '.join(unknown)}; add new keys to [tool.flwr.app.config] first"
        )
    federations = flatten(flower.get("federations", {}))
    counts = [
        *(value for key, value in overrides.items() if _COUNT_KEY.fullmatch(key)),
        federations.get(f"{federations.get('default')}.options.num-supernodes"),
        *(value for key, value in config.items() if _COUNT_KEY.fullmatch(key)),
    ]
    count = next((n for n in counts if isinstance(n, int) and n > 0), DEFAULT_CLIENTS)
    return App(folder, components, {**config, **overrides}, count)


def pack_app(
    server: object, client: Any, num_rounds: int | None, run_config: dict[str, Any]
) -> App:
    """Pickle an app, including code that exists only in a script or notebook."""
    if not callable(server) or not callable(client):
        raise AppError(
            "expected a ServerApp or a function that builds a legacy strategy, and a "
            f"ClientApp or a client_fn; found a {type(server).__name__} and a "
            f"{type(client).__name__}. For a strategy, write lambda: FedAvg(...)"
        )
    if not isinstance(server, ServerApp):
        from .legacy import create_server_app

        if num_rounds is None:
            raise AppError("expected num_rounds= with a legacy strategy, found none")
        server = create_server_app(server, num_rounds)
    if not isinstance(client, ClientApp):
        client = ClientApp(client_fn=client)
    try:
        return App(Path.cwd(), cloudpickle.dumps((server, client)), run_config)
    except Exception as error:  # objects choose their own exceptions
        raise AppError(
            f"expected an app that can be sent to another process, found: {error}. "
            "Create that object inside the function that uses it"
        ) from error


def flatten(table: Mapping[str, Any], prefix: str = "") -> dict[str, Any]:
    """Join the keys of nested tables with dots, as Flower does."""
    flat = {}
    for key, value in table.items():
        if isinstance(value, Mapping):
            flat.update(flatten(value, f"{prefix}{key}."))
        else:
            flat[prefix + key] = value
    return flat
