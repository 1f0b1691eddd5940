"""Compressors and a simulated processor for the tests of the contract."""

from typing import Any

import torch
from torch.utils._python_dispatch import TorchDispatchMode

from fl_lowrank.tools import checks
from tests.support.instances import INSTANCES

#: One instance of each class. Other settings change the algorithm's parameters, but
#: not how shapes and dtypes are handled.
FIRST = {type(compressor): compressor for compressor in reversed(INSTANCES)}
KERNEL = checks.SHAPES[-1]


class OtherCpu(TorchDispatchMode):
    """Changes the order of sums, the sign of zero products, and inexact functions."""

    INEXACT = ("sqrt", "rsqrt", "exp", "log", "erf", "sin", "cos", "linalg_vector_norm")

    def __torch_dispatch__(
        self,
        func: Any,
        types: Any,
        args: tuple[Any, ...] = (),
        kwargs: dict[str, Any] | None = None,
    ) -> Any:
        del types
        name = func.overloadpacket.__name__
        assert "fft" not in name, "libraries add in different orders"
        if name in ("mm", "bmm"):
            args = (args[0].flip(-1), args[1].flip(-2))
        elif name in ("addmm", "baddbmm"):
            args = (args[0], args[1].flip(-1), args[2].flip(-2))
        elif name == "sum":
            dims = args[1] if len(args) > 1 else range(args[0].dim())
            args = (args[0].flip(list(dims)), *args[1:])
        y = func(*args, **(kwargs or {}))
        if name.rstrip("_") in self.INEXACT:
            y.nextafter_(torch.zeros_like(y))
        elif name == "mm":
            y.copy_(y.where(y != 0.0, -y))
        return y
