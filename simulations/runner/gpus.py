"""GPU fractions per client, in values that Flower and Ray represent correctly."""

from __future__ import annotations

from ..errors import SimulationError

# Ray counts in units of 1/10,000 and Flower stores a float32, which may round the
# fraction up. The last client would then not fit on the GPU.
_RAY_UNITS = 10_000
_MARGIN = 1e-6


def gpu_share(asked: float) -> float:
    """Return the GPU fraction to request, so that the intended number of clients fit.

    The result is slightly below 1 / that number.
    """
    if asked == 0 or asked >= 1:
        return asked
    num_clients = int(1 / asked + _MARGIN)
    return _RAY_UNITS // num_clients / _RAY_UNITS * (1 - _MARGIN)


def check_gpus(asked: float, *, is_local: bool = True) -> None:
    """Reject a GPU request that cannot be met; Ray would take a minute.

    GPUs are counted only if the clients run on this machine (`is_local`).
    """
    least = 1 / _RAY_UNITS
    if asked != 0 and not (least <= asked < 1 or (asked >= 1 and asked.is_integer())):
        raise SimulationError(
            "--num-gpus-per-client must be a fraction of a GPU, e.g. 0.2 for five "
            f"clients per GPU, or an integer, found {asked:g}."
        )
    if asked == 0 or not is_local:
        return
    import torch

    found = torch.cuda.device_count()
    if found < asked:
        raise SimulationError(
            f"--num-gpus-per-client {asked:g}: PyTorch finds {found or 'no'} GPU on "
            "this machine; omit the flag to train on the available devices."
        )
