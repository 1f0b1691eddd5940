"""Refuse every host but this machine, in this process and in those that it starts.

Python imports this module at startup when its folder is on ``PYTHONPATH``. An audit
hook raises before a socket is used or a name is looked up, and appends the host to the
file that `LOG_VARIABLE` names, because libraries often ignore the error. The hook is
inactive while that variable is empty. Sockets of native code, such as gRPC's, raise no
audit events and are not covered.

A second hook refuses to download a dataset from another host. That hook is always
active, and sees the address itself, so a proxy on this machine makes no difference.

Only the standard library is imported, since tests also start other environments.
"""

import atexit
import functools
import gc
import importlib.machinery
import importlib.util
import ipaddress
import os
import socket
import subprocess
import sys
from collections.abc import Mapping
from typing import Any, NoReturn
from urllib.parse import urlsplit

LOG_VARIABLE = "FL_LOWRANK_REFUSED_HOSTS"
FOLDER = os.path.dirname(os.path.abspath(__file__))

_OWN_NAMES = {"", "localhost", socket.gethostname().lower()}
#: All datasets are downloaded through torchvision, which sends this user agent.
_DATASET_AGENT = "pytorch/vision"
#: The audit events that name a host, and the index of the host or address in each.
_EVENTS = {
    "socket.connect": 1,
    "socket.sendto": 1,
    "socket.sendmsg": 1,
    "socket.getaddrinfo": 0,
    "socket.gethostbyname": 0,
    "socket.gethostbyaddr": 0,
    "socket.getnameinfo": 0,
}


def guard_environment(environment: Mapping[str, str]) -> dict[str, str]:
    """Return a copy of an environment in which Python imports this module first."""
    paths = filter(None, environment.get("PYTHONPATH", "").split(os.pathsep))
    return {
        LOG_VARIABLE: os.environ.get(LOG_VARIABLE, ""),
        **environment,
        "PYTHONPATH": os.pathsep.join(dict.fromkeys([FOLDER, *paths])),
    }


def _is_own(host: str) -> bool:
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return host.lower() in _OWN_NAMES
    address = getattr(address, "ipv4_mapped", None) or address
    return address.is_loopback or address.is_unspecified


def _refuse_other_hosts(event: str, arguments: tuple[Any, ...]) -> None:
    if event not in _EVENTS or not os.environ.get(LOG_VARIABLE):
        return
    host = arguments[_EVENTS[event]]
    if isinstance(host, tuple):
        host = host[0]
    elif _EVENTS[event]:  # the path of a Unix socket
        return
    if isinstance(host, bytes):
        host = host.decode(errors="replace")
    if isinstance(host, str) and not _is_own(host):
        _refuse(host, event)


def _refuse_dataset_downloads(event: str, arguments: tuple[Any, ...]) -> None:
    if event == "urllib.Request":
        address, _, headers, _ = arguments
        host = urlsplit(address).hostname or ""
        if _DATASET_AGENT in headers.values() and not _is_own(host):
            _refuse(host, "download of a dataset")


def _refuse(host: str, action: str) -> NoReturn:
    if log := os.environ.get(LOG_VARIABLE):
        with open(log, "a", encoding="utf-8") as file:
            print(f"{host} ({action} in {os.path.basename(sys.argv[0])})", file=file)
    raise ConnectionRefusedError(f"tests may contact only this machine, found {host}")


def _guard_subprocesses() -> None:
    """Keep the guard in subprocesses that are given their own ``PYTHONPATH``."""
    start = subprocess.Popen.__init__

    @functools.wraps(start)
    def start_guarded(*args: Any, env: Any = None, **kwargs: Any) -> None:
        environment = guard_environment(os.environ if env is None else env)
        start(*args, env=environment, **kwargs)

    subprocess.Popen.__init__ = start_guarded


def _collect_garbage_rarely() -> None:
    """Save a quarter of the CPU time of a process that mostly imports modules.

    Its forks get the usual collector back, because some tests measure their memory.
    """
    restore = functools.partial(gc.set_threshold, *gc.get_threshold())
    gc.set_threshold(100_000)
    atexit.register(_unfreeze_for_triton)  # exit handlers run in reverse order
    atexit.register(gc.freeze)
    if hasattr(os, "register_at_fork"):
        os.register_at_fork(after_in_child=gc.freeze)
        os.register_at_fork(after_in_child=restore)


def _unfreeze_for_triton() -> None:
    """Keep Triton, which torchvision imports, from listing frozen objects as leaks."""
    if "triton" in sys.modules:
        gc.unfreeze()


def _run_hidden_module() -> None:
    """Run the next ``sitecustomize`` on the path, which this one hides."""
    paths = [os.path.abspath(path) for path in sys.path]
    later = [path for path in paths[paths.index(FOLDER) :] if path != FOLDER]
    if spec := importlib.machinery.PathFinder.find_spec(__name__, later):
        spec.loader.exec_module(importlib.util.module_from_spec(spec))


sys.addaudithook(_refuse_other_hosts)
sys.addaudithook(_refuse_dataset_downloads)
_guard_subprocesses()
if __name__ == "sitecustomize":
    _collect_garbage_rarely()
    _run_hidden_module()
