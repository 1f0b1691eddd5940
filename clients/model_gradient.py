"""Builds the gradient function for importance weights from a PyTorch model."""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import chain
from typing import Any

import torch
from flwr.app import Context, Message
from torch import Tensor, nn
from torch.autograd.function import BackwardCFunction

from fl_lowrank.errors import InputError, SettingError, require_kind
from fl_lowrank.initial_model import LOADING, restore_generators
from fl_lowrank.numerics.entries import view_as_real

from .importance import GradientFn
from .model_tensors import match_tensors, parse_names

#: Takes the model, the request and the context; returns a loss, or yields several.
type LossFn[ModuleT: nn.Module] = Callable[
    [ModuleT, Message, Context], Tensor | Iterable[Tensor]
]
#: A module, the name of one of its parameters or buffers, and that tensor.
type _Attribute = tuple[nn.Module, str, Tensor]


def build_gradient_fn[ModuleT: nn.Module](
    model: ModuleT, loss_fn: LossFn[ModuleT], *, names: Iterable[str] | None = None
) -> GradientFn:
    """Return the ``gradient`` argument of `CompressionMod` or `CompressedClient`.

    The returned function loads the arrays into ``model``, and differentiates the loss
    on the model's device, in its dtype and in its current training mode. Buffers get
    no gradient. Neither do frozen layers, unless all exchanged layers are frozen. The
    function then restores the model's values and modes, and the global random
    generators, so that all calls for one update see the same shuffling and dropout. The
    ``grad`` attributes keep their values.

    Parameters
    ----------
    model : torch.nn.Module
        The model that the client trains, or another instance of it. Named arrays are
        matched with its ``state_dict()`` or with peft's ``get_peft_model_state_dict``,
        and may be a part of either. A list of arrays, as in the legacy API, must follow
        one of these two, ``parameters()``, the trainable parameters, or ``names``.
    loss_fn : callable
        ``loss_fn(model, message, context)`` returns the local loss as a scalar tensor.
        It may instead yield one loss for each batch. Their gradients are then summed on
        the CPU, so the device holds one batch at a time, as in training.
    names : iterable of str, optional
        The ``state_dict()`` names of the exchanged arrays, in their order. Pass them if
        the client exchanges a part of the model as a list, or renames the arrays. With
        several peft adapters, they also tell which one the client exchanges.

    Raises
    ------
    SettingError
        If ``model`` is not a module, ``loss_fn`` is not callable, or ``names`` has a
        name that is repeated or that the model lacks.

    Notes
    -----
    Of several peft adapters, ``"default"`` is used if it is trainable or active, and
    otherwise the first trainable one. To select another, pass
    ``names=[name for name in model.state_dict() if ".my_adapter." in name]``.

    The model may use activation checkpointing. The reentrant form needs a full
    ``backward()``, which also runs the parameters' hooks. So does a custom autograd
    function, if an exchanged, trainable parameter is missing from the loss's graph.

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
    listed = None if names is None else parse_names(model, names)
    # Ray must be able to pickle the function.
    return partial(_compute_gradients, model, loss_fn, names=listed)


def _compute_gradients[ModuleT: nn.Module](
    model: ModuleT,
    loss_fn: LossFn[ModuleT],
    arrays: Mapping[str, Tensor],
    message: Message,
    context: Context,
    *,
    names: Sequence[str] | None = None,
) -> dict[str, Tensor]:
    """Return the gradients of the loss at ``arrays``, by their names, on the CPU."""
    # Clients in threads share the generators, and may share the model.
    with (
        LOADING,
        torch.inference_mode(False),
        torch.enable_grad(),
        _make_writable(model),
    ):
        tensors = match_tensors(model, arrays, names, context)
        with (
            _fork_generators(model),
            _restore_model(model, tensors.values()),
            _select_trainable(tensors.values()) as trainable,
        ):
            with torch.no_grad():
                for name, x in tensors.items():
                    target = view_as_real(x)
                    target.copy_(arrays[name].reshape(target.shape))
            sums = _sum_gradients(model, loss_fn(model, message, context), trainable)
    return {
        name: view_as_real(sums[x]).reshape(arrays[name].shape)
        for name, x in tensors.items()
        if x in sums
    }


def _sum_gradients(
    model: nn.Module, losses: Tensor | Iterable[Tensor], parameters: list[Tensor]
) -> dict[Tensor, Tensor]:
    """Return the summed gradient of each parameter on which a loss depends."""
    if isinstance(losses, Tensor) or not isinstance(losses, Iterable):
        losses = [losses]
    sums = dict[Tensor, Tensor]()
    for loss in losses:
        _add_gradients(model, loss, parameters, sums)
    if not sums:
        msg = (
            "build_gradient_fn: expected a loss that depends on the model's trainable "
            "parameters, found none; compute at least one loss with the model that "
            "loss_fn receives"
        )
        raise InputError(msg)
    return sums


def _add_gradients(
    model: nn.Module, loss: object, parameters: list[Tensor], sums: dict[Tensor, Tensor]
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
    gradients = _differentiate_loss(model, loss, parameters)
    for x, gradient in zip(parameters, gradients, strict=True):
        if gradient is None:
            continue
        if x not in sums:  # sums in half precision would lose the later batches
            dtype = torch.promote_types(x.dtype, torch.float32)
            sums[x] = torch.zeros(x.shape, dtype=dtype, device="cpu")
        sums[x] += gradient.cpu()


def _differentiate_loss(
    model: nn.Module, loss: Tensor, parameters: list[Tensor]
) -> Sequence[Tensor | None]:
    """Return the gradient of each parameter, and leave all ``grad`` attributes alone.

    A custom autograd function may differentiate layers in a backward pass of its own,
    which writes their gradients to ``grad``.
    """
    nodes = _collect_nodes(loss)
    custom = [node for node in nodes if isinstance(node, BackwardCFunction)]
    if not custom:
        return torch.autograd.grad(loss, parameters, allow_unused=True)
    leaves = {node.variable for node in nodes if hasattr(node, "variable")}
    # Reentrant checkpointing refuses to run under autograd.grad.
    is_checkpointed = any("checkpoint" in type(x).__name__.lower() for x in custom)
    may_hide_parameters = not leaves.issuperset(parameters)
    with _set_gradients_aside(chain(parameters, model.parameters(), leaves)):
        if is_checkpointed or may_hide_parameters:
            torch.autograd.backward(loss)  # a last resort: it runs the app's hooks
        else:
            gradients = torch.autograd.grad(loss, parameters, allow_unused=True)
            for x, gradient in zip(parameters, gradients, strict=True):
                if gradient is not None:
                    x.grad = gradient if x.grad is None else x.grad + gradient
        return [x.grad for x in parameters]


@contextmanager
def _set_gradients_aside(tensors: Iterable[Tensor]) -> Iterator[None]:
    """Clear the ``grad`` attributes for a block, and restore them afterwards."""
    before = {x: x.grad for x in tensors}
    try:
        for x in before:
            x.grad = None
        yield
    finally:
        for x, gradient in before.items():
            x.grad = gradient


@contextmanager
def _select_trainable(tensors: Collection[Tensor]) -> Iterator[list[Tensor]]:
    """Yield the trainable tensors; if there are none, unfreeze the parameters.

    A client may train what it exchanges, and then freeze that to train its own part.
    """
    frozen = list[Tensor]()
    if not any(x.requires_grad for x in tensors):
        parameters = (x for x in tensors if isinstance(x, nn.Parameter))
        frozen = [x for x in parameters if x.is_floating_point() or x.is_complex()]
    try:
        for x in frozen:
            x.requires_grad = True
        yield list(dict.fromkeys(x for x in tensors if x.requires_grad))
    finally:
        for x in frozen:
            x.requires_grad = False


def _collect_nodes(loss: Tensor) -> set[Any]:
    """Return the nodes of a loss's autograd graph."""
    nodes = set()
    pending = [loss.grad_fn]
    while pending:
        node = pending.pop()
        if node is not None and node not in nodes:
            nodes.add(node)
            pending += [source for source, _ in node.next_functions]
    return nodes


@contextmanager
def _make_writable(model: nn.Module) -> Iterator[None]:
    """Replace a model's read-only tensors by ordinary copies during a block."""
    originals = [entry for entry in _list_attributes(model) if _is_read_only(entry[2])]
    copies = dict[Tensor, Tensor]()  # tied tensors share one copy
    try:
        for module, name, x in originals:
            copy = x.detach().clone()
            if isinstance(x, nn.Parameter):
                copy = nn.Parameter(copy, x.requires_grad)
            setattr(module, name, copies.setdefault(x, copy))
        yield
    finally:
        _restore_attributes(originals)


def _is_read_only(x: Tensor) -> bool:
    """Return whether a tensor is expanded, or was created in inference mode."""
    return x.is_inference() or (x.layout == torch.strided and 0 in x.stride())


def _list_attributes(model: nn.Module) -> list[_Attribute]:
    """Return each initialized parameter and buffer, with its module and its name."""
    return [
        (module, name, x)
        for module in model.modules()
        for list_tensors in (module.named_parameters, module.named_buffers)
        for name, x in list_tensors(recurse=False, remove_duplicate=False)
        if not nn.parameter.is_lazy(x)
    ]


def _restore_attributes(attributes: Iterable[_Attribute]) -> None:
    """Put back the tensors that have been replaced.

    A replacement of another shape is a grown cache, and stays. A module may also rely
    on the dtype and the device of a replacement.
    """
    for module, name, x in attributes:
        current = getattr(module, name, None)
        if current is not None and current is not x and current.shape == x.shape:
            setattr(module, name, x.to(current))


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
    attributes = _list_attributes(model)
    copies = {x: x.detach().to("cpu", copy=True) for x in {*loaded, *model.buffers()}}
    try:
        yield
    finally:
        for module, is_training in modes.items():
            module.training = is_training
        with torch.no_grad():
            for x, copy in copies.items():
                x.copy_(copy)
        _restore_attributes(attributes)
