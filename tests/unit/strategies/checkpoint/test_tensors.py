"""Checkpoints restore a strategy's tensors, modules and optimizers with their types."""

from collections import defaultdict
from typing import Any

import pytest
import torch
from flwr.serverapp.strategy import FedAvg
from torch import nn

from fl_lowrank.flower.serialization import pack, unpack
from fl_lowrank.strategies.inner.state import InnerState
from tests.support.simulated_gpu import GPU, OnGpu, SimulatedGpu
from tests.support.small_runs import logged

X = torch.tensor([[1.5, 0.0, -2.0], [0.0, 0.25, 3.0]])
TENSORS = {
    "parameter": lambda: nn.Parameter(X.clone()),
    "frozen parameter": lambda: nn.Parameter(X.bfloat16(), requires_grad=False),
    "with a graph": lambda: X.clone().requires_grad_() * 2,
    "transposed bfloat16": lambda: X.bfloat16().T,
    "bfloat16 scalar": lambda: X.bfloat16()[0, 0],
    "empty": lambda: X.bfloat16()[:0],
    "float8": lambda: X.to(torch.float8_e4m3fn),
    "conjugate": lambda: (X * 1j).conj(),
    "sparse": X.to_sparse,
}


def round_trip(value: Any) -> Any:
    return unpack(b"".join(pack(value)))


@pytest.mark.parametrize("name", TENSORS)
def test_tensor_round_trip(name: str) -> None:
    tensor = TENSORS[name]()
    found = round_trip(tensor)
    assert type(found) is type(tensor)
    assert found.requires_grad == tensor.requires_grad
    torch.testing.assert_close(found, tensor, rtol=0, atol=0)


def test_tensor_returns_to_its_gpu() -> None:
    with SimulatedGpu():
        found = round_trip(OnGpu(X.bfloat16()))
    assert found.device == GPU
    assert torch.equal(found.inner, X.bfloat16())


class Optimizing(FedAvg):
    def __init__(self) -> None:
        super().__init__()
        self.weights = (nn.Parameter(X.clone()),)
        self.head = nn.Linear(3, 1)
        nn.init.ones_(self.head.weight)
        nn.init.ones_(self.head.bias).requires_grad_(False)
        self.optimizer = torch.optim.Adam([*self.weights, self.head.weight], lr=0.1)
        self.scheduler = torch.optim.lr_scheduler.StepLR(self.optimizer, 2)
        self.losses = defaultdict[int, float](float)

    def step(self, number: int) -> None:
        self.optimizer.zero_grad()
        loss = self.head(self.weights[0]).square().sum()
        loss.backward()
        self.optimizer.step()
        self.scheduler.step()
        self.losses[number] += loss.item()


def test_server_optimizer_continues_after_resuming() -> None:
    first, resumed = Optimizing(), Optimizing()
    state = InnerState(first)
    first.step(0)
    InnerState(resumed).load_state_dict(round_trip(state.state_dict()))
    for number in range(1, 5):
        first.step(number)
        resumed.step(number)
    assert resumed.losses == first.losses


def test_module_that_cannot_be_restored_is_reported() -> None:
    first = FedAvg()
    first.head = nn.Linear(3, 1)
    with logged() as lines:
        InnerState(FedAvg()).load_state_dict(round_trip(InnerState(first).state_dict()))
    assert any("FedAvg.head" in line for line in lines)
