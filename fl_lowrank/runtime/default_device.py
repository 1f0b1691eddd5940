"""Isolate the library from the settings that the app has chosen for its thread.

Library code creates its tensors on the CPU unless it specifies a device. It runs
without autocast, which would round its products, and outside inference mode, whose
tensors could not be updated later. It ignores NumPy's floating-point errors, because it
checks for non-finite values itself. It does not flush subnormal numbers to zero, since
both ends must decode the same bits. Callbacks into the app run with the app's settings.

Settings that all threads share, such as the default dtype and the precision of matrix
products, are never changed; the library works with any of their values.
"""

import ctypes
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import cache, partial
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
        if sys.float_info.min / 2.0 == 0.0:
            _keep_subnormals(stack)
        return stack.pop_all()


def _keep_subnormals(stack: ExitStack) -> None:
    """Stop flushing subnormal numbers to zero until the stack is closed.

    PyTorch's worker threads keep the mode in which they started, so they are not used.
    """
    torch.set_flush_denormal(False)
    stack.callback(torch.set_flush_denormal, True)
    stack.callback(limit_threads, torch.get_num_threads())
    limit_threads(1)


def limit_threads(count: int) -> None:
    """Limit PyTorch's threads for the calling thread alone, where that is possible."""
    for limit in find_thread_limiters():
        limit(count)


@cache
def find_thread_limiters() -> tuple[Callable[[int], object], ...]:
    """Return the functions that limit PyTorch's threads for the calling thread alone.

    ``torch.set_num_threads`` calls the same functions, but also sets the number for all
    threads that start later, including the app's. None are found on Windows.
    """
    try:
        library = ctypes.CDLL(torch._C.__file__)
    except OSError:
        return ()
    names = "omp_set_num_threads", "MKL_Set_Num_Threads_Local"
    return tuple(getattr(library, name) for name in names if hasattr(library, name))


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
