"""Gradient compression for PyTorch's ``DistributedDataParallel`` (DDP).

`compression_hook` is a communication hook, like those in
``torch.distributed.algorithms.ddp_comm_hooks``::

    model = DistributedDataParallel(network)
    state = CompressionState(model, "topk(fraction=0.01) >> natural()")
    model.register_comm_hook(state, compression_hook)

The hook holds back the gradients of a step until its last bucket is ready. Each process
then sends all of them in one message (see `averaging`). As a result, small tensors,
byte budgets and ``flat(...)`` work as for any complete model, and the residuals do not
depend on DDP's bucket assignment.

If any process has non-finite gradients, as happens with a ``GradScaler`` in
mixed-precision training, that step is sent uncompressed and the residuals are
unchanged. The error-feedback state of a parameter that no process has used in a step
is also unchanged.
"""

from .compression import CompressionState, compression_hook

__all__ = ["CompressionState", "compression_hook"]
