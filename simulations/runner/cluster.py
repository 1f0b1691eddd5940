"""Join an existing Ray cluster instead of starting Ray on this machine."""

import json
import os
import socket

from fl_lowrank.compressors.plugins import MODULES
from fl_lowrank.runtime.files import STATE_FOLDER_VARIABLE

from ..data.dataset import DATA_VARIABLE
from ..errors import SimulationError
from ..settings.sources import START_FOLDER_VARIABLE

_CONNECT_SECONDS = 10.0


def check_cluster(address: str) -> None:
    """Reject an address at which nothing listens; Ray would retry for minutes."""
    host, _, port = address.rpartition(":")
    if not (host and port.isdecimal() and int(port) < 2**16) or "/" in host:
        raise SimulationError(
            f"--ray-address: expected HOST:PORT, found {address!r}; use the address "
            "that `ray start --head` prints."
        )
    try:
        socket.create_connection(
            (host.strip("[]"), int(port)), _CONNECT_SECONDS
        ).close()
    except (OSError, UnicodeError) as error:
        raise SimulationError(
            f"--ray-address: expected the head of a Ray cluster at {address}, found "
            f"none ({error}); start it with `ray start --head`."
        ) from error


def cluster_environment(address: str) -> dict[str, str]:
    """Return the environment variables with which Flower joins a cluster.

    A cluster's workers inherit the environment of ``ray start``, so the variables that
    clients read are passed in the configuration of Ray's job.
    """
    names = (DATA_VARIABLE, STATE_FOLDER_VARIABLE, START_FOLDER_VARIABLE, MODULES)
    passed = {name: os.environ[name] for name in names if os.environ.get(name)}
    job = {"runtime_env": {"env_vars": passed}}
    return {"RAY_ADDRESS": address, "RAY_JOB_CONFIG_JSON_ENV_VAR": json.dumps(job)}
