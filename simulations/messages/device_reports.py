"""Clients report the device on which they have trained."""

from __future__ import annotations

from collections.abc import Iterable

from flwr.app import ConfigRecord, Message
from torch import Tensor

from ..common.devices import describe_device

DEVICE_KEY = "device"
_MAX_NAME = 100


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
