"""Import of optional dependencies, with an error that names the extra to install."""

import importlib
import json
from contextlib import suppress
from importlib import metadata
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from ..errors import MissingPackageError


def load(package: str, extra: str, who: str) -> Any:
    """Import an optional package when it is first needed.

    Raises
    ------
    MissingPackageError
        If the package is not installed.
    """
    try:
        return importlib.import_module(package)
    except ImportError as error:
        msg = f"{who} needs {package}: {format_install_command(extra)}"
        raise MissingPackageError(msg) from error


def format_install_command(extra: str) -> str:
    """Return the command that installs an extra from where fl-lowrank came from.

    The command always has a path or a URL. fl-lowrank is not on PyPI, so its name alone
    could install a stranger's package.
    """
    from urllib.request import url2pathname  # slow to import

    with suppress(metadata.PackageNotFoundError, ValueError, KeyError):
        text = metadata.distribution("fl-lowrank").read_text("direct_url.json")
        origin = json.loads(text or "{}")
        url = origin["url"]
        if vcs := origin.get("vcs_info"):
            url = url.replace("file:///", "file://localhost/")  # pip 23 needs a host
            url = f"{vcs['vcs']}+{url}@{vcs['commit_id']}"
        if not url.startswith("file:"):
            return f'pip install "fl-lowrank[{extra}] @ {url}"'
        path = Path(url2pathname(urlsplit(url).path))
        if path.exists():
            flag = "-e " if origin.get("dir_info", {}).get("editable") else ""
            return f'pip install {flag}"{path}[{extra}]"'
    return f'pip install "path/to/clone[{extra}]"'
