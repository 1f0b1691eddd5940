"""Tests for the hook with unused parameters, static graphs and copied models."""

import copy
import io
from collections.abc import Iterator, Sequence
from contextlib import nullcontext
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim.swa_utils import AveragedModel
from torch.utils.checkpoint import checkpoint

import fl_lowrank as fll
from fl_lowrank.research.ddp_comm_hooks import CompressionState, compression_hook
from tests.support.ddp_processes import COUNT, Processes

#: Starting a process group takes several seconds.
HEADS, SHAPE = 3, (40, 50)
TOPK = "topk(fraction=0.05)"
UNUSED = {"find_unused_parameters": True}
SKIPPING = {"skip_all_reduce_unused_params": True}
Gradients = list[Tensor | None]


class Heads(nn.Module):
    """A model in which the gradient of each chosen head equals the input."""

    def __init__(self, *, is_reentrant: bool = False) -> None:
        super().__init__()
        self.heads = nn.ParameterList(torch.zeros(SHAPE) for _ in range(HEADS))
        self.is_reentrant = is_reentrant

    def forward(self, chosen: Sequence[int], x: Tensor) -> Tensor:
        loss = torch.zeros((), requires_grad=True)
        for head in chosen:
            if self.is_reentrant:
                loss = checkpoint(self._add, loss, head, x, use_reentrant=True)
            else:
                loss = self._add(loss, head, x)
        return loss

    def _add(self, loss: Tensor, head: int, x: Tensor) -> Tensor:
        return loss + (self.heads[head] * x).sum()


@pytest.fixture(scope="module")
def processes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Processes]:
    with Processes(tmp_path_factory.mktemp("group")) as found:
        yield found


def draw(rank: int, step: int) -> Tensor:
    return fll.rng.stream(5, rank, step).normal(*SHAPE)


def wrap(network: nn.Module, **options: Any) -> DistributedDataParallel:
    """Return a model with a bucket for each head."""
    return DistributedDataParallel(network, bucket_cap_mb=0.001, **options)


def add_hook(model: Any, *arguments: Any, **settings: Any) -> CompressionState:
    state = CompressionState(model, *arguments, **settings)
    model.register_comm_hook(state, compression_hook)
    return state


def read_gradients(model: nn.Module) -> Gradients:
    return [None if x.grad is None else x.grad.clone() for x in model.parameters()]


def backward(model: nn.Module, chosen: Sequence[int], x: Tensor) -> Gradients:
    model.zero_grad()
    model(chosen, x).backward()
    return read_gradients(model)


def measure_lost_gradients(
    rank: int, heads: list[list[int]], accumulation: str, options: dict[str, Any]
) -> Tensor:
    """Return this process's gradients, minus the applied ones and its residual.

    ``heads`` has the head of each process in each backward pass. With an
    ``accumulation``, two passes make an optimizer step.
    """
    model = wrap(Heads(), **UNUSED, **options)
    state = add_hook(model, TOPK)
    lost = torch.zeros(HEADS, *SHAPE)
    for step, by_rank in enumerate(heads):
        is_first = bool(accumulation) and step % 2 == 0
        is_local = is_first and accumulation == "no_sync"
        with model.no_sync() if is_local else nullcontext():
            model([by_rank[rank]], draw(rank, step)).backward()
        lost[by_rank[rank]] += draw(rank, step)
        if not is_first:
            for head, gradient in enumerate(read_gradients(model)):
                lost[head] -= 0.0 if gradient is None else gradient
            model.zero_grad(set_to_none=step < 4)
    return lost - torch.stack(list(state.state_dict()["mean"]["memory"].values()))


@pytest.mark.parametrize("options", [{}, {"gradient_as_bucket_view": True}], ids=str)
@pytest.mark.parametrize("accumulation", ["", "no_sync", "synchronized"])
def test_no_gradient_of_an_idle_parameter_is_lost(
    processes: Processes, accumulation: str, options: dict[str, Any]
) -> None:
    heads = [[0, 0], [1, 1], [0, 2], [1, 0], [2, 2], [0, 0], [1, 2], [1, 1]]
    lost = sum(processes.run(measure_lost_gradients, heads, accumulation, options))
    torch.testing.assert_close(lost, torch.zeros_like(lost))


def test_no_gradient_of_a_skipped_bucket_is_lost(processes: Processes) -> None:
    heads = [[step % HEADS] * COUNT for step in range(8)]
    lost = sum(processes.run(measure_lost_gradients, heads, "", SKIPPING))
    torch.testing.assert_close(lost, torch.zeros_like(lost))


def train_with_pauses(rank: int, feedback: str, pause: int) -> list[Tensor | None]:
    """Return the gradients of head 0, which is idle for some steps after each use."""
    model = wrap(Heads(), **UNUSED)
    add_hook(model, TOPK, feedback)
    found = []
    for step in range(3):
        found.append(backward(model, [0], draw(rank, step))[0])
        for _ in range(pause):
            assert backward(model, [1], draw(rank, 9))[0] is None
    return found


@pytest.mark.parametrize(
    "feedback",
    ["ef(decay=0.5)", "ef21", "ef21sgdm", "efdiana", "heads.1: plain; *: ef", "plain"],
)
def test_idle_steps_do_not_change_later_gradients(
    processes: Processes, feedback: str
) -> None:
    found = processes.run(train_with_pauses, feedback, 2)
    expected = processes.run(train_with_pauses, feedback, 0)
    torch.testing.assert_close(found, expected, rtol=0, atol=0)


def train_like_plain_ddp(
    rank: int, chosen: list[int], options: dict[str, Any], warm_up: int
) -> None:
    """A second dtype gives a static graph several buckets in its first step."""
    found = []
    for has_hook in False, True:
        network = Heads(is_reentrant="find_unused_parameters" not in options)
        network.heads[1] = network.heads[1].detach().double()
        model = wrap(network, **options)
        if has_hook:
            state = add_hook(model, "identity()", start_compression_iter=warm_up)
        found.append([backward(model, chosen, draw(rank, step)) for step in range(4)])
    torch.testing.assert_close(*found)
    assert state.iteration == 4


@pytest.mark.parametrize("warm_up", [0, 2])
@pytest.mark.parametrize(
    ("chosen", "options"),
    [
        ([0, 1, 2], {"static_graph": True}),
        ([1, 2], {"static_graph": True}),
        ([1, 2], {"static_graph": True} | UNUSED),
        ([1, 2], UNUSED | SKIPPING),
        ([0, 1], UNUSED | SKIPPING),
        ([1, 2], {"static_graph": True} | SKIPPING),
        ([0, 1, 2], SKIPPING),
    ],
    ids=str,
)
def test_identity_gives_the_gradients_of_plain_ddp(
    processes: Processes, chosen: list[int], options: dict[str, Any], warm_up: int
) -> None:
    processes.run(train_like_plain_ddp, chosen, options, warm_up)


def train_with_uneven_inputs(rank: int) -> list[Gradients]:
    model = wrap(Heads(), **UNUSED)
    add_hook(model, "identity()")
    with model.join():
        return [backward(model, [step], draw(rank, step)) for step in range(1 + rank)]


def test_a_finished_process_uses_no_parameter(processes: Processes) -> None:
    _, (_, last) = processes.run(train_with_uneven_inputs)
    torch.testing.assert_close(last[1], draw(1, 1) / COUNT)


def skip_different_buckets(rank: int) -> str:
    model = wrap(Heads(), **UNUSED, **SKIPPING)
    add_hook(model, TOPK)
    with pytest.raises(Exception, match="CompressionState") as caught:
        backward(model, [0, 1 + rank], draw(rank, 0))
    return str(caught.value)


def test_processes_must_skip_the_same_buckets(processes: Processes) -> None:
    for message in processes.run(skip_different_buckets):
        assert "omit skip_all_reduce_unused_params=True" in message


def save_and_load(value: Any) -> Any:
    file = io.BytesIO()
    torch.save(value, file)
    file.seek(0)
    return torch.load(file, weights_only=False)


def train_copies(rank: int, duplicate: Any) -> None:
    model = wrap(Heads(), **UNUSED)
    state = add_hook(model, "powersgd(rank=2)")
    backward(model, [0, 1], draw(rank, 0))
    plain = AveragedModel(model).module
    mean = (draw(0, 1) + draw(1, 1)) / COUNT
    torch.testing.assert_close(backward(plain, [0], draw(rank, 1))[0], mean)
    other, other_state = duplicate((model, state))
    other.register_comm_hook(other_state, compression_hook)
    found = [
        [backward(x, [step % 2], draw(rank, step)) for step in range(1, 4)]
        for x in (model, other)
    ]
    torch.testing.assert_close(*found, rtol=0, atol=0)
    assert state.iteration == other_state.iteration == 4


@pytest.mark.parametrize("duplicate", [copy.deepcopy, save_and_load])
def test_a_copy_trains_on_independently(processes: Processes, duplicate: Any) -> None:
    processes.run(train_copies, duplicate)
