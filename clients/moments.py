"""Load and export a PyTorch optimizer's moments in a client's training function.

::

    optimizer = torch.optim.AdamW(model.parameters(), lr=lr)
    load_moments(optimizer, model, msg.content)
    ...  # train
    content["moments"] = moments_of(optimizer, model)
"""

from typing import Any

import numpy as np
import torch
from flwr.app import Array, ArrayRecord, RecordDict
from torch import Tensor, nn
from torch.optim import SGD, Adam, AdamW, Optimizer

from fl_lowrank.errors import SettingError
from fl_lowrank.numerics.entries import view_as_real, working_dtype
from fl_lowrank.research.moments import FIRST, KEY, SECOND, STEPS

#: Name components added by torch.compile, FSDP and activation checkpointing.
_WRAPPED = ("_orig_mod", "_fsdp_wrapped_module", "_checkpoint_wrapped_module")
_PARALLEL = (nn.DataParallel, nn.parallel.DistributedDataParallel)


def load_moments(optimizer: Optimizer, model: nn.Module, content: RecordDict) -> None:
    """Initialize an optimizer's state with the moments averaged over all clients.

    If the message has no moments, as in the first round, the optimizer is unchanged.

    Parameters
    ----------
    optimizer : Optimizer
        A new optimizer for the parameters of ``model``: Adam, AdamW, or SGD with
        momentum.
    model : Module
        The model, which provides the names of the parameters.
    content : RecordDict
        Content of the received message.

    Raises
    ------
    SettingError
        If the optimizer is not supported, or has parameters that are not in ``model``.
    """
    record = content.array_records.get(KEY)
    if record is None:
        return
    keys = _state_keys(optimizer)
    groups = optimizer.state_dict()["param_groups"]
    betas = {i: g.get("betas") for g in groups for i in g["params"]}
    state: dict[int, dict[str, Tensor]] = {}
    for i, (name, here, parameter) in enumerate(_named_parameters(optimizer, model)):
        # Older releases kept wrapper prefixes.
        known = name if STEPS + name in record else here
        names = [STEPS + known, *(prefix + known for prefix in keys)]
        if not all(n in record for n in names):
            continue  # loading only one of the moments would diverge
        steps, *values = (torch.from_numpy(record[n].numpy()) for n in names)
        # Without a step, the moments are the zeros that `moments_of` fills in.
        if float(steps) == 0.0 or _lacks_imaginary_part(values[0], parameter):
            continue
        if SECOND in keys:
            least = _min_second_moment(values[0], betas[i])
            values[1] = _avoid_underflow(
                torch.maximum(values[1], least), parameter.dtype
            )
        fitted = (_match_parameter(x, parameter, name) for x in values)
        state[i] = dict(zip(keys.values(), fitted, strict=True))
        if SECOND in keys:
            state[i]["step"] = steps.reshape(())
    optimizer.load_state_dict({"state": state, "param_groups": groups})


def moments_of(optimizer: Optimizer, model: nn.Module) -> ArrayRecord:
    """Return an optimizer's moments, to be sent along with the model.

    Parameters
    ----------
    optimizer, model
        As for `load_moments`.

    Returns
    -------
    ArrayRecord
        The moments; add them to the reply under the key ``"moments"``.

    Raises
    ------
    SettingError
        If the optimizer is not supported, or has parameters that are not in ``model``.
    """
    keys = _state_keys(optimizer)
    arrays = {}
    for name, _, parameter in _named_parameters(optimizer, model):
        if not parameter.requires_grad:
            continue
        state: dict[str, Any] = optimizer.state.get(parameter, {})
        known = state.get(keys[FIRST]) is not None
        steps = float(state.get("step", 1.0)) if known else 0.0
        arrays[STEPS + name] = Array(np.array(steps, np.float32))
        for prefix, key in keys.items():
            value = state[key] if known else torch.zeros_like(parameter)
            arrays[prefix + name] = Array(_to_numpy(value))
    return ArrayRecord(arrays)


def _state_keys(optimizer: Optimizer) -> dict[str, str]:
    """Map each kind of moment to its key in the optimizer's state."""
    groups = optimizer.param_groups
    if isinstance(optimizer, Adam | AdamW) and not any(g["amsgrad"] for g in groups):
        return {FIRST: "exp_avg", SECOND: "exp_avg_sq"}
    if isinstance(optimizer, SGD) and all(g["momentum"] for g in groups):
        return {FIRST: "momentum_buffer"}
    msg = (
        "moments: expected torch.optim.AdamW or Adam without amsgrad, or SGD with "
        "momentum, in all parameter groups, found "
        f"{type(optimizer).__name__}({optimizer.defaults}); remove the calls to "
        "load_moments and moments_of"
    )
    raise SettingError(msg)


def _min_second_moment(first: Tensor, betas: tuple[float, float]) -> Tensor:
    """Return the smallest second moments that Adam allows for these first moments.

    The bound follows from the Cauchy-Schwarz inequality. Compression or averaging over
    clients can push second moments below it, which would cause larger steps than Adam
    ever takes.
    """
    one, two = map(float, betas)
    if not 0.0 < one**2 < two < 1.0:
        return torch.zeros_like(first)
    return first.square() * ((1.0 - two) * (1.0 - one**2 / two) / (1.0 - one) ** 2)


def _avoid_underflow(second: Tensor, dtype: torch.dtype) -> Tensor:
    """Clamp positive values so that they do not underflow to zero in ``dtype``."""
    limits = torch.finfo(dtype.to_real())
    return torch.where(second > 0, second.clamp(limits.tiny * limits.eps), second)


def _named_parameters(
    optimizer: Optimizer, model: nn.Module
) -> list[tuple[str, str, nn.Parameter]]:
    """Return the optimizer's parameters in order, each with two names.

    The first name is the same on all clients. The second is the local name, which has
    extra components if the model is compiled or distributed over several GPUs.
    """
    names = {parameter: name for name, parameter in model.named_parameters()}
    parameters = [p for group in optimizer.param_groups for p in group["params"]]
    num_foreign = sum(p not in names for p in parameters)
    if num_foreign:
        msg = (
            f"moments: {num_foreign} of {len(parameters)} parameters of the optimizer "
            "are not in the model; pass the model that the optimizer trains"
        )
        raise SettingError(msg)
    return [(_unwrapped(names[p], model), names[p], p) for p in parameters]


def _unwrapped(name: str, model: nn.Module) -> str:
    """Strip the components that wrappers have added to a parameter name."""
    kept, module = [], model
    for part in name.split("."):
        is_parallel = isinstance(module, _PARALLEL) and part == "module"
        if part not in _WRAPPED and not is_parallel:
            kept.append(part)
        module = getattr(module, part)
    return ".".join(kept)


def _lacks_imaginary_part(moment: Tensor, parameter: Tensor) -> bool:
    """Return whether a moment lacks its imaginary part, as in older releases."""
    return parameter.is_complex() and moment.shape == parameter.shape


def _to_numpy(x: Tensor) -> np.ndarray[Any, np.dtype[Any]]:
    """Convert a tensor to NumPy; bfloat16, which NumPy lacks, becomes float32."""
    real = view_as_real(x.detach())
    return real.to("cpu", working_dtype(real.dtype)).numpy()


def _match_parameter(x: Tensor, parameter: Tensor, name: str) -> Tensor:
    """Check a received moment's shape, and give it its parameter's dtype and strides.

    Fused optimizers pair the entries of both tensors by their order in memory.
    """
    wanted = view_as_real(parameter)
    if x.shape != wanted.shape:
        msg = (
            f"moments: expected {name!r} to have the shape {tuple(x.shape)}, as on "
            f"other clients, found {tuple(wanted.shape)}; all clients must train the "
            "same model"
        )
        raise SettingError(msg)
    moment = x.to(wanted.dtype)
    if parameter.is_complex():
        moment = torch.view_as_complex(moment)
    if parameter.is_contiguous():
        return moment.contiguous()
    return torch.empty_like(parameter).copy_(moment)
