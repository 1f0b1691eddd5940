"""Clients report the device on which they have trained."""

import logging
import os
from collections.abc import Collection, Iterable

from flwr.app import ConfigRecord, Message
from torch import Tensor

from fl_lowrank.clients.storage.cluster import is_on_cluster

from ..common.devices import describe_device

logger = logging.getLogger("flwr")

DEVICE_KEY = "device"
_MAX_NAME = 100
_UNUSED_GPU = (
    "Clients have trained on cpu, although the server has a GPU; their lines in the "
    "log may say why. Set device='cuda' to insist on a GPU"
)
_NO_GPU = "The workers of the Ray cluster may also have no GPU"


def report_device(trained: Tensor) -> ConfigRecord:
    """Return the record for a reply, with the device of a tensor that was trained."""
    return ConfigRecord({DEVICE_KEY: describe_device(trained.device)})


def read_devices(replies: Iterable[Message]) -> set[str]:
    """Return the devices that training replies name."""
    devices = set[str]()
    for reply in replies:
        if not reply.has_error():
            record = reply.content.config_records.get(DEVICE_KEY, ConfigRecord())
            name = record.get(DEVICE_KEY)
            if isinstance(name, str) and name.isprintable():
                devices.add(name[:_MAX_NAME])
    return devices


def log_devices(devices: Collection[str], *, expects_gpu: bool) -> None:
    """Log the clients' devices, with the remedy if none is the expected GPU."""
    if expects_gpu and set(devices) == {"cpu"}:
        logger.warning(f"{_UNUSED_GPU}. {_NO_GPU}" if _uses_cluster() else _UNUSED_GPU)
    else:
        logger.info("Clients have trained on %s", " and ".join(sorted(devices)))


def _uses_cluster() -> bool:
    """Return whether Ray has several nodes, or was told to join a cluster."""
    return is_on_cluster() or os.environ.get("RAY_ADDRESS", "") not in ("", "local")
