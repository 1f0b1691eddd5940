"""Exporting and loading optimizer moments, for various kinds of models."""

from collections import OrderedDict
from collections.abc import Callable

import numpy as np
import pytest
import torch
from flwr.app import Array, ArrayRecord, RecordDict
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import (
    checkpoint_wrapper,
)

from fl_lowrank.clients import load_moments, moments_of
from fl_lowrank.errors import SettingError


def tied() -> nn.Module:
    model = nn.Sequential(nn.Embedding(6, 4), nn.Linear(4, 6, bias=False))
    model[1].weight = model[0].weight
    return model


def frozen() -> nn.Module:
    model = nn.Sequential(nn.Embedding(6, 4), nn.Linear(4, 6))
    model[0].requires_grad_(False)
    return model


def half() -> nn.Module:
    return nn.Sequential(nn.Embedding(6, 4), nn.Linear(4, 6)).bfloat16()


class ComplexModel(nn.Module):
    """A model with complex parameters, and therefore complex moments."""

    def __init__(self) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.ones(6, 6, dtype=torch.complex64))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return (self.weight[x] * (2 - 3j)).imag


def step(model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
    optimizer.zero_grad()
    model(torch.arange(6)).float().log_softmax(1).diagonal().sum().neg().backward()
    optimizer.step()


def adamw(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.AdamW(model.parameters(), 0.01)


def sgd(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.SGD(model.parameters(), 0.01, momentum=0.9)


@pytest.mark.parametrize("optimizer_of", [adamw, sgd])
@pytest.mark.parametrize("make", [tied, frozen, half, ComplexModel])
def test_an_optimizer_resumes_from_exported_moments(
    make: Callable[[], nn.Module],
    optimizer_of: Callable[[nn.Module], torch.optim.Optimizer],
) -> None:
    model = make()
    first, after = optimizer_of(model), optimizer_of(model)
    for _ in range(3):
        step(model, first)
    load_moments(after, model, RecordDict({"moments": moments_of(first, model)}))
    before = first.state_dict()["state"]
    found = after.state_dict()["state"]
    assert found.keys() == before.keys()
    for i, state in before.items():
        assert all(torch.equal(found[i][key], x) for key, x in state.items())


def compiled_layer(model: nn.Module) -> nn.Module:
    model[1] = torch.compile(model[1])
    return model


def checkpointed_layer(model: nn.Module) -> nn.Module:
    model[0] = checkpoint_wrapper(model[0])
    return model


WRAPPERS: list[Callable[[nn.Module], nn.Module]] = [
    torch.compile,
    nn.DataParallel,
    lambda model: nn.DataParallel(torch.compile(model)),
    lambda model: torch.compile(nn.DataParallel(model)),
    compiled_layer,
    checkpointed_layer,
]


def with_submodule_named_module() -> nn.Module:
    """Return a model with a submodule ``module``, the name that wrappers also use."""
    return nn.Sequential(
        OrderedDict(module=nn.Linear(4, 4), rest=nn.Sequential(nn.Linear(4, 6)))
    )


@pytest.mark.parametrize("wrap", WRAPPERS)
@pytest.mark.parametrize("make", [frozen, with_submodule_named_module])
def test_moment_names_ignore_model_wrappers(
    make: Callable[[], nn.Module], wrap: Callable[[nn.Module], nn.Module]
) -> None:
    """Clients may wrap the same model differently, depending on their hardware."""
    plain, wrapped = make(), wrap(make())
    names = {name for name, p in plain.named_parameters() if p.requires_grad}
    optimizers = adamw(plain), adamw(wrapped)
    for optimizer in optimizers:
        for parameter in optimizer.param_groups[0]["params"]:
            parameter.grad = torch.ones_like(parameter)
        optimizer.step()
    found = moments_of(optimizers[1], wrapped)
    assert {name.partition("/")[2] for name in found} == names
    assert found.keys() == moments_of(optimizers[0], plain).keys()
    fresh = adamw(wrapped)
    load_moments(fresh, wrapped, RecordDict({"moments": found}))
    assert len(fresh.state) == len(names)
    # Checkpoints of an earlier release include one client's wrapper prefixes.
    wrapped_names = {
        n.replace("_orig_mod.", ""): n for n, _ in wrapped.named_parameters()
    }
    old = {}
    for name, array in found.items():
        kind, _, parameter = name.partition("/")
        old[f"{kind}/{wrapped_names.get(parameter, parameter)}"] = array
    fresh = adamw(wrapped)
    load_moments(fresh, wrapped, RecordDict({"moments": ArrayRecord(old)}))
    assert len(fresh.state) == len(names)


def test_steps_are_bounded_if_second_moments_are_zero() -> None:
    """Nonzero first moments over zero second moments would give huge steps."""
    model = nn.Linear(3, 3)
    optimizer = torch.optim.AdamW(model.parameters(), 0.01, weight_decay=0.0)
    model(torch.ones(3)).sum().backward()
    optimizer.step()
    for state in optimizer.state.values():
        state["exp_avg_sq"].zero_()
        state["step"] += 1000
    content = RecordDict({"moments": moments_of(optimizer, model)})
    before = model.weight.detach().clone()
    optimizer = torch.optim.AdamW(model.parameters(), 0.01, weight_decay=0.0)
    load_moments(optimizer, model, content)
    optimizer.step()
    assert 0.01 < float((model.weight.detach() - before).abs().max()) < 0.1


def test_float16_rounds_tiny_moments_to_the_nearest_value() -> None:
    """A positive second moment is never rounded to zero."""
    model = nn.Linear(4, 1, bias=False).half()
    optimizer = torch.optim.AdamW(model.parameters(), eps=1e-4)
    arrays = {
        "steps/weight": np.array(9, np.float32),
        "first/weight": np.array([[1e-9, -1e-9, 0.5, 0.0]], np.float32),
        "second/weight": np.array([[1e-9, 1e-7, 0.25, 0.0]], np.float32),
    }
    moments = ArrayRecord({name: Array(x) for name, x in arrays.items()})
    load_moments(optimizer, model, RecordDict({"moments": moments}))
    (state,) = optimizer.state.values()
    assert state["exp_avg"].tolist() == [[0.0, 0.0, 0.5, 0.0]]
    assert state["exp_avg_sq"].tolist() == [[2.0**-24, 2.0**-23, 0.25, 0.0]]


def test_unsupported_optimizer_and_mismatched_model_are_rejected() -> None:
    model = tied()
    with pytest.raises(SettingError, match="expected torch"):
        moments_of(torch.optim.Adagrad(model.parameters()), model)
    with pytest.raises(SettingError, match="1 of 1 parameters"):
        moments_of(torch.optim.AdamW(model.parameters()), frozen())


def test_a_fused_optimizer_continues_with_a_channels_last_kernel() -> None:
    """Two of Adam's steps with one gradient g leave the first moment 0.19 g."""
    model = nn.Conv2d(3, 2, 2, bias=False).to(memory_format=torch.channels_last)
    gradient = torch.arange(24.0).reshape(2, 3, 2, 2)
    model.weight.grad = gradient.to(memory_format=torch.channels_last)
    content = RecordDict()
    for _ in range(2):
        optimizer = torch.optim.AdamW(model.parameters(), fused=True)
        load_moments(optimizer, model, content)
        optimizer.step()
        content["moments"] = moments_of(optimizer, model)
    found = optimizer.state[model.weight]["exp_avg"]
    torch.testing.assert_close(found, 0.19 * gradient)
