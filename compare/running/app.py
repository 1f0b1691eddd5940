"""An app's components and run config, from its ``pyproject.toml`` or from objects."""

import hashlib
import io
import marshal
import pickle
import re
import tomllib
from collections.abc import Mapping, Set
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from pkgutil import resolve_name
from types import CodeType
from typing import Any

import cloudpickle
import torch
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp

from ..record import AppError
from .configs import flatten, read_federation_size
from .workspace import Relocation, is_absolute_path

DEFAULT_CLIENTS = 10
_COUNT_KEY = re.compile(r"(.*\.)?num[-_](clients|partitions|supernodes)")


@dataclass(frozen=True)
class App:
    """An app that another process can load.

    ``components`` holds its ServerApp and ClientApp, by import path or pickled.
    ``digest`` identifies pickled ones across processes.
    """

    folder: Path
    components: tuple[str, str] | tuple[bytes, bytes]
    run_config: dict[str, Any]
    num_clients: int = DEFAULT_CLIENTS
    node_configs: list[dict[str, Any]] | None = None
    has_client_app: bool = True
    digest: str = ""

    def load[Component](
        self, kind: type[Component], relocation: Relocation
    ) -> Component:
        """Import or unpickle the ServerApp or the ClientApp."""
        source = self.components[0 if kind is ServerApp else 1]
        if isinstance(source, bytes):
            component = _PathUnpickler(source, relocation).load()
        else:
            component = resolve_name(source)
        if not isinstance(component, kind):
            raise AppError(
                f"expected a {kind.__name__}, found a {type(component).__name__}; "
                "check [tool.flwr.app.components]"
            )
        return component


class _SourcePickler(cloudpickle.Pickler):  # type: ignore[misc]  # it has no types
    """Keeps the file names of code, which cloudpickle drops and tracebacks need."""

    def reducer_override(self, value: object) -> object:
        if isinstance(value, CodeType):
            parts = marshal.dumps(value), value.co_consts, value.co_filename
            return _load_code, parts
        return super().reducer_override(value)


def _load_code(data: bytes, constants: tuple[object, ...], filename: str) -> CodeType:
    """Rebuild code with the parts in which `_PathUnpickler` may have moved paths."""
    code: CodeType = marshal.loads(data)
    return code.replace(co_consts=constants, co_filename=filename)


class _PathPickler(_SourcePickler):
    """Marks absolute paths, such as ``__file__``, for `_PathUnpickler`."""

    def persistent_id(self, value: object) -> bytes | None:
        return pickle.dumps(value) if is_absolute_path(value) else None


class _PathUnpickler(pickle.Unpickler):
    """Lets the marked paths lead into a run's copy of the folder."""

    def __init__(self, data: bytes, relocation: Relocation) -> None:
        super().__init__(io.BytesIO(data))
        self._relocation = relocation

    def persistent_load(self, pid: bytes) -> Any:
        return self._relocation.move(pickle.loads(pid))


class _StablePickler(cloudpickle.Pickler):  # type: ignore[misc]  # has no types
    """Leaves out what differs between processes: IDs, addresses, the order of sets."""

    def __init__(self, file: io.BytesIO, open_sets: tuple[int, ...] = ()) -> None:
        super().__init__(file)
        self._open_sets = open_sets

    def persistent_id(self, value: object) -> bytes | None:
        if torch.is_storage(value):
            file = io.BytesIO()
            torch.save(value, file)
            return hashlib.sha256(file.getbuffer()).digest()
        if isinstance(value, set | frozenset):
            return self._digest_set(value)
        # A class that is pickled by value gets a random ID.
        class_ids = cloudpickle.cloudpickle._DYNAMIC_CLASS_TRACKER_BY_ID
        return b"" if isinstance(value, str) and value in class_ids else None

    def _digest_set(self, items: Set[object]) -> bytes:
        if id(items) in self._open_sets:  # an item refers to its set
            return b""
        pickler = partial(_StablePickler, open_sets=(*self._open_sets, id(items)))
        parts = sorted(pickle_object(item, pickler) for item in items)
        return hashlib.sha256(
            b"".join([type(items).__name__.encode(), *parts])
        ).digest()


def pickle_object(component: object, pickler: Any = _SourcePickler) -> bytes:
    """Pickle an object for another process of the same Python."""
    file = io.BytesIO()
    pickler(file).dump(component)
    return file.getvalue()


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
            "folder that you pass to `flwr run`, or the script that starts Flower"
        ) from None
    config = flatten(flower["app"].get("config", {}))
    if unknown := sorted(overrides.keys() - config.keys()):
        raise AppError(
            f"expected keys of the app's run config ({', '.join(config)}), found "
            f"{', '.join(unknown)}; add new keys to [tool.flwr.app.config] first"
        )
    counts = [
        *(value for key, value in overrides.items() if _COUNT_KEY.fullmatch(key)),
        read_federation_size(flower.get("federations", {})),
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
    has_client_app = isinstance(client, ClientApp)
    if not has_client_app:
        client = ClientApp(client_fn=client)
    try:
        server_data = pickle_object(server, _PathPickler)
        components = server_data, pickle_object(client, _PathPickler)
        stable_data = pickle_object((server, client), _StablePickler)
        digest = hashlib.sha256(stable_data).hexdigest()
    except Exception as error:  # objects choose their own exceptions
        raise AppError(
            f"expected an app that can be sent to another process, found: {error}. "
            "Create that object inside the function that uses it"
        ) from error
    return App(
        Path.cwd(), components, run_config, has_client_app=has_client_app, digest=digest
    )
