"""Isolate the library from the settings that the app has chosen for its thread.

Library code creates its tensors on the CPU unless it specifies a device. It runs
without autocast, which would round its products, and outside inference mode, whose
tensors could not be updated later. It ignores NumPy's floating-point errors, because it
checks for non-finite values itself. Callbacks into the app run with the app's settings.

Settings that all threads share, such as the default dtype and the precision of matrix
products, are never changed; the library works with any of their values.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from threading import local

import numpy as np
import torch

#: The types of devices on which the library computes.
_DEVICE_TYPES = ("cpu", "cuda", "xpu")


class _ThreadState(local):
    """The overrides of one thread, since the overridden settings are thread-local."""

    #: Restores the app's settings when it is closed; None while app code runs.
    overrides: ExitStack | None = None

    def switch(self) -> None:
        """Change from the app's settings to the library's, or back."""
        if self.overrides is None:
            self.overrides = _override_settings()
        else:
            self.overrides.close()
            self.overrides = None


def _override_settings() -> ExitStack:
    """Apply the library's settings until the returned stack is closed."""
    with ExitStack() as stack:
        stack.enter_context(np.errstate(all="ignore"))
        # An override slows down every call to PyTorch, so set it only if needed.
        if torch.empty(0).device.type != "cpu":
            stack.enter_context(torch.device("cpu"))
        if torch.is_inference_mode_enabled():
            stack.enter_context(torch.inference_mode(False))
            stack.enter_context(torch.no_grad())  # leaving the mode enables gradients
        for device_type in filter(torch.is_autocast_enabled, _DEVICE_TYPES):
            stack.enter_context(torch.autocast(device_type, enabled=False))
        return stack.pop_all()


_thread = _ThreadState()


@contextmanager
def _use_settings(*, library: bool) -> Iterator[None]:
    if library == (_thread.overrides is not None):
        yield
        return
    _thread.switch()
    try:
        yield
    finally:
        _thread.switch()


#: Context manager for library code; also usable as a decorator, except on generators.
cpu_by_default = partial(_use_settings, library=True)
#: Context manager for app code called by the library; the app may change its settings.
device_of_app = partial(_use_settings, library=False)
