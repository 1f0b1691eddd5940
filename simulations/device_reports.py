"""Clients report the device on which they have trained, or that its memory is full."""

from __future__ import annotations

from collections.abc import Iterable

from flwr.app import ConfigRecord, Context, Message
from torch import Tensor

from fl_lowrank.flower.internals import ClientAppCallable, is_deployed

from .devices import OUT_OF_MEMORY, describe_device, is_out_of_memory
from .errors import SimulationError

DEVICE_KEY = "device"
_MAX_NAME = 100


def report_device(trained: Tensor) -> ConfigRecord:
    """Return the record for a reply, with the device of a tensor that was trained."""
    return ConfigRecord({DEVICE_KEY: describe_device(trained.device)})


def explain_full_gpu(
    message: Message, context: Context, call_next: ClientAppCallable
) -> Message:
    """Replace CUDA's various errors for a full GPU by one that the server knows."""
    try:
        return call_next(message, context)
    except RuntimeError as error:
        if not is_out_of_memory(error):
            raise
        raise SimulationError(f"a client {OUT_OF_MEMORY}") from error


def read_devices(replies: Iterable[Message]) -> set[str]:
    """Return the devices that training replies name.

    Raises
    ------
    SimulationError
        If a simulated client had no GPU memory. The others could go on, but the result
        would depend on which clients have failed.
    """
    devices = set[str]()
    for reply in replies:
        if not reply.has_error():
            record = reply.content.config_records.get(DEVICE_KEY, ConfigRecord())
            name = record.get(DEVICE_KEY)
            if isinstance(name, str) and name.isprintable():
                devices.add(name[:_MAX_NAME])
        elif OUT_OF_MEMORY in str(reply.error.reason) and not is_deployed():
            raise SimulationError(
                f"a client {OUT_OF_MEMORY}: reserve a larger share of a GPU for each "
                "client with client-resources-num-gpus, or lower batch-size."
            )
    return devices
