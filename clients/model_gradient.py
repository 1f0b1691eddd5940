"""Builds the gradient function for importance weights from a PyTorch model."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import chain
from typing import TypeAlias, TypeVar

import torch
from flwr.app import Context, Message
from torch import Tensor, nn

from fl_lowrank.errors import InputError, SettingError, require_kind
from fl_lowrank.initial_model import LOADING, restore_generators
from fl_lowrank.research.importance.solver import format_names

from .importance import GradientFn

ModuleT = TypeVar("ModuleT", bound=nn.Module)
#: Takes the model, the request and the context; returns a loss, or yields several.
LossFn: TypeAlias = Callable[[ModuleT, Message, Context], Tensor | Iterable[Tensor]]


def build_gradient_fn(model: ModuleT, loss_fn: LossFn[ModuleT]) -> GradientFn:
    """Return the ``gradient`` argument of `CompressionMod` or `CompressedClient`.

    The returned function loads the arrays into ``model``, and differentiates the loss
    on the model's device, in its dtype and in its current training mode. Frozen layers
    and buffers get no gradient. The function then restores the model's values and
    modes, and the global random generators, so that all calls for one update see the
    same shuffling and dropout. The ``grad`` attributes are not used.

    Parameters
    ----------
    model : torch.nn.Module
        The model that the client trains, or another instance of it. Named arrays are
        matched with its ``state_dict()``, and may be a part of it. A list of arrays, as
        in the legacy API, must follow ``state_dict()``, ``parameters()`` or the
        trainable parameters.
    loss_fn : callable
        ``loss_fn(model, message, context)`` returns the local loss as a scalar tensor.
        It may instead yield one loss for each batch. Their gradients are then summed on
        the CPU, so the device holds one batch at a time, as in training.

    Raises
    ------
    SettingError
        If ``model`` is not a module, or ``loss_fn`` is not callable.

    Examples
    --------
    >>> from fl_lowrank.clients import CompressionMod
    >>> batches = [(torch.randn(8, 4), torch.randn(8, 1)) for _ in range(3)]
    >>> def compute_losses(model, message, context):
    ...     for x, y in batches:
    ...         yield nn.functional.mse_loss(model(x), y)
    >>> gradient = build_gradient_fn(nn.Linear(4, 1), compute_losses)
    >>> mod = CompressionMod(gradient=gradient)
    """
    require_kind("build_gradient_fn", model, nn.Module, "Net()")
    if not callable(loss_fn) or isinstance(loss_fn, nn.Module):
        msg = (
            "build_gradient_fn: expected a function of the model, the message and the "
            f"context, found a {type(loss_fn).__name__}; write for example "
            "lambda model, message, context: criterion(model(x), y)"
        )
        raise SettingError(msg)
    return partial(_compute_gradients, model, loss_fn)  # Ray must be able to pickle it


def _compute_gradients(
    model: ModuleT,
    loss_fn: LossFn[ModuleT],
    arrays: Mapping[str, Tensor],
    message: Message,
    context: Context,
) -> dict[str, Tensor]:
    """Return the gradients of the loss at ``arrays``, by their names, on the CPU."""
    # Clients in threads share the generators, and may share the model.
    with LOADING, torch.inference_mode(False), torch.enable_grad():
        tensors = _match_tensors(model, arrays)
        trainable = list(dict.fromkeys(x for x in tensors.values() if x.requires_grad))
        with _fork_generators(model), _restore_model(model, tensors.values()):
            with torch.no_grad():
                for name, x in tensors.items():
                    _as_real(x).copy_(arrays[name].reshape(_as_real(x).shape))
            sums = _sum_gradients(loss_fn(model, message, context), trainable)
    return {
        name: _as_real(sums[x]).reshape(arrays[name].shape)
        for name, x in tensors.items()
        if x in sums
    }


def _match_tensors(model: nn.Module, arrays: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return the model's tensor for each array that belongs to the model."""
    state = model.state_dict(keep_vars=True)
    state = {name: x for name, x in state.items() if isinstance(x, Tensor)}
    is_list = any(name.isdigit() and name not in state for name in arrays)
    if is_list:
        trainable = [x for x in model.parameters() if x.requires_grad]
        orders = [*state.values()], [*model.parameters()], trainable
        # Other arrays, such as control variates, may follow those of the model.
        candidates = [
            dict(zip(arrays, order, strict=False))
            for order in orders
            if len(order) <= len(arrays)
        ]
    else:
        candidates = [{name: state[name] for name in arrays if name in state}]
    for tensors in candidates:
        if tensors and all(_has_shape(x, arrays[n]) for n, x in tensors.items()):
            return tensors
    msg = (
        f"build_gradient_fn: expected the model's arrays {_describe(state)}, found "
        f"{_describe(arrays)}; pass the model whose state_dict() the client exchanges"
    )
    raise InputError(msg)


def _has_shape(x: Tensor, array: Tensor) -> bool:
    """Return whether an array fits a tensor; apps also send scalars as vectors."""
    return _as_real(x).shape == array.shape or x.numel() == array.numel() == 1


def _describe(tensors: Mapping[str, Tensor]) -> str:
    return format_names(f"{name} {list(x.shape)}" for name, x in tensors.items())


def _as_real(x: Tensor) -> Tensor:
    """View complex numbers as pairs of reals, which is how the mod passes them."""
    return torch.view_as_real(x.resolve_conj()) if x.is_complex() else x


def _sum_gradients(
    losses: Tensor | Iterable[Tensor], parameters: list[Tensor]
) -> dict[Tensor, Tensor]:
    """Return the summed gradient of each parameter on which a loss depends."""
    if isinstance(losses, Tensor) or not isinstance(losses, Iterable):
        losses = [losses]
    sums = dict[Tensor, Tensor]()
    for loss in losses:
        _add_gradients(loss, parameters, sums)
    if not sums:
        msg = (
            "build_gradient_fn: expected a loss that depends on the model's trainable "
            "parameters, found none; compute at least one loss with the model that "
            "loss_fn receives"
        )
        raise InputError(msg)
    return sums


def _add_gradients(
    loss: object, parameters: list[Tensor], sums: dict[Tensor, Tensor]
) -> None:
    """Add one loss's gradients to ``sums``; their device memory is freed on return."""
    if not isinstance(loss, Tensor) or loss.numel() != 1:
        found = type(loss).__name__
        if isinstance(loss, Tensor):
            found = f"tensor of shape {tuple(loss.shape)}"
        msg = (
            f"build_gradient_fn: expected the loss as a scalar tensor, found a "
            f"{found}; return the mean loss, without calling item()"
        )
        raise InputError(msg)
    if not (parameters and loss.requires_grad):
        return
    computed = torch.autograd.grad(loss, parameters, allow_unused=True)
    gradients = list[Tensor | None](computed)  # PyTorch's annotation omits None
    for x, gradient in zip(parameters, gradients, strict=True):
        if gradient is None:
            continue
        if x not in sums:  # sums in half precision would lose the later batches
            dtype = torch.promote_types(x.dtype, torch.float32)
            sums[x] = torch.zeros(x.shape, dtype=dtype, device="cpu")
        sums[x] += gradient.cpu()


@contextmanager
def _fork_generators(model: nn.Module) -> Iterator[None]:
    """Undo what a block does to the generators of the CPU and the model's devices."""
    devices = {x.device for x in chain(model.parameters(), model.buffers())}
    with restore_generators(), ExitStack() as stack:
        for device in devices - {torch.device("cpu")}:
            stack.enter_context(
                torch.random.fork_rng([device], device_type=device.type)
            )
        yield


@contextmanager
def _restore_model(model: nn.Module, loaded: Iterable[Tensor]) -> Iterator[None]:
    """Undo what a block does to the modes, the buffers and the ``loaded`` tensors.

    The copies are kept on the CPU, since the device may have no room for them.
    """
    modes = {module: module.training for module in model.modules()}
    buffers = dict(model.named_buffers())
    copies = {x: x.detach().to("cpu", copy=True) for x in {*loaded, *buffers.values()}}
    try:
        yield
    finally:
        for module, is_training in modes.items():
            module.training = is_training
        # A module may have replaced a buffer. One of another shape is a grown cache.
        for name, x in model.named_buffers():
            if name in buffers and x.shape == buffers[name].shape:
                copies[x] = copies[buffers[name]]
        with torch.no_grad():
            for x, copy in copies.items():
                x.copy_(copy)
