"""Simulated GPU tensors, for machines without a GPU.

Their device is ``meta``, because PyTorch needs a driver for real devices. They compute
on the CPU, but like CUDA tensors they cannot be mixed with CPU tensors or converted to
NumPy.
"""

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves, tree_map

GPU = torch.device("meta")


class OnGpu(Tensor):
    """A simulated GPU tensor, whose values are stored in ``inner``."""

    inner: Tensor

    @staticmethod
    def __new__(cls, inner: Tensor) -> OnGpu:
        found = Tensor._make_wrapper_subclass(
            cls, inner.shape, strides=inner.stride(), dtype=inner.dtype, device=GPU
        )
        found.inner = inner
        return found

    @classmethod
    def __torch_dispatch__(
        cls, func: Any, types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        return _run(func, args, kwargs or {})

    def new_tensor(self, data: Any, **options: Any) -> Tensor:
        return OnGpu(self.inner.new_tensor(data, **options))

    def tolist(self) -> Any:
        return self.inner.tolist()

    def numpy(self, *, force: bool = False) -> Any:
        assert force, "NumPy cannot read the memory of a GPU"
        return self.inner.numpy()


class SimulatedGpu(TorchDispatchMode):
    """A mode in which new tensors can be created on the simulated GPU."""

    def __torch_dispatch__(
        self, func: Any, types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        return _run(func, args, kwargs or {})


def on_gpu(tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
    return {name: OnGpu(x) for name, x in tensors.items()}


def _run(func: Any, args: Any, kwargs: dict[str, Any]) -> Any:
    tensors = [x for x in tree_leaves((args, kwargs)) if isinstance(x, Tensor)]
    on_device = any(isinstance(x, OnGpu) for x in tensors)
    name = func.overloadpacket.__name__
    if on_device and name not in ("copy_", "_to_copy"):
        # Scalars and indices may be on the CPU.
        operands = tensors[:1] if name in ("index", "index_put_") else tensors
        non_scalars = [x for x in operands if x.dim() > 0]
        assert all(isinstance(x, OnGpu) for x in non_scalars), f"{name} of GPU and CPU"
    if kwargs.get("device") is not None:
        on_device = torch.device(kwargs["device"]) == GPU
        kwargs = kwargs | {"device": torch.device("cpu")}
    plain = tree_map(_inner, (args, kwargs))
    result = func(*plain[0], **plain[1])
    for given, inner in zip(
        tree_leaves((args, kwargs)), tree_leaves(plain), strict=True
    ):
        if isinstance(given, Tensor) and result is inner:  # changed in place
            return given
    return tree_map(
        lambda x: OnGpu(x) if on_device and isinstance(x, Tensor) else x, result
    )


def _inner(x: Any) -> Any:
    return x.inner if isinstance(x, OnGpu) else x
