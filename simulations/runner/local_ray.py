"""Start Ray on this machine so that it contacts no other host."""

import os
import site
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

#: Ray queries the metadata addresses of cloud providers at startup, even with usage
#: statistics off, unless its home folder contains this file.
CLUSTER_CONFIG = "ray_bootstrap_config.yaml"
#: With only the first variable, ``ray start`` still reports that statistics are off.
NO_REPORTS = {"RAY_USAGE_STATS_ENABLED": "0", "RAY_USAGE_STATS_REPORT_URL": "off"}
THIS_MACHINE_ONLY = {
    # Otherwise Ray joins the cluster that last ran on this machine, if there is one.
    "RAY_ADDRESS": "local",
    # On Linux too, this selects the loopback address. Otherwise Ray finds its address
    # by connecting a UDP socket to a public DNS server.
    "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",
}
#: Variables for folders that default to a place in the home folder.
_USER_FOLDERS = {
    "XDG_CACHE_HOME": "~/.cache",
    "XDG_CONFIG_HOME": "~/.config",
    "XDG_DATA_HOME": "~/.local/share",
    "XDG_STATE_HOME": "~/.local/state",
}


def make_home(home: Path) -> None:
    """Create a home folder for Ray, with links to the entries of the user's home.

    Through the links, user code that reads from ``~`` still finds its files.
    """
    home.mkdir()
    (home / CLUSTER_CONFIG).write_text("{}", encoding="utf-8")
    # The user may have no home folder, or on Windows no right to create links.
    with suppress(OSError, RuntimeError):
        for entry in Path.home().iterdir():
            if entry.name != CLUSTER_CONFIG:
                (home / entry.name).symlink_to(entry)


def local_environment(environment: Mapping[str, str], home: Path) -> dict[str, str]:
    """Return an environment in which Ray starts locally, with `home` as its home.

    Caches and paths that start with ``~`` keep pointing to the user's home folder,
    because `home` is deleted after the run.
    """
    defaults = {k: v for k, v in _USER_FOLDERS.items() if not environment.get(k)}
    absolute = {
        name: os.path.expanduser(value) if value.startswith(("~/", "~\\")) else value
        for name, value in {**environment, **defaults}.items()
    }
    folders = {
        "HOME": str(home),
        "USERPROFILE": str(home),  # the home folder on Windows
        "PYTHONUSERBASE": site.getuserbase(),
    }
    return absolute | folders | THIS_MACHINE_ONLY
