"""The benchmark of compression in the fine-tuning of pretrained models."""

import pytest
import torch
from torch import nn

from benchmarks import pretrained
from benchmarks.tasks.pretrained_models import Samples, SquareAdapter, Task


def test_rounds_behind_are_interpolated_from_the_plain_run() -> None:
    plain = [2.0, 1.0, 1.5, 0.5]
    assert pretrained.rounds_behind(plain, plain) == [0.0, 0.0, 0.0]
    assert pretrained.rounds_behind(plain, [2.0, 1.5, 1.5, 0.75]) == [0.5, 0.0, 1.0]


def test_adapters_keep_the_entries_that_change_their_product_most() -> None:
    before = {"lora_A.w": torch.zeros(2, 3), "lora_B.w": torch.zeros(4, 2)}
    b = torch.tensor([[1.0, 0.1]]).expand(4, 2)  # A's second row has little effect
    a = torch.tensor([[1.0, 2.0, 3.0], [9.0, 9.0, 9.0]])
    arrays = {"lora_A.w": a, "lora_B.w": b, "head": torch.ones(2)}
    pretrained.keep_important(arrays, before, share=0.5)
    torch.testing.assert_close(arrays["lora_A.w"], a * torch.tensor([[1.0], [0.0]]))
    torch.testing.assert_close(arrays["head"], torch.ones(2))


def test_the_mean_of_square_adapters_is_the_mean_of_their_changes() -> None:
    torch.manual_seed(0)
    layer, x, squares = nn.Linear(12, 7), torch.randn(5, 12), torch.randn(2, 3, 3)
    adapter = SquareAdapter(layer, 3)
    assert torch.equal(adapter(x), layer(x))
    outputs = []
    for square in (*squares, squares.mean(0), torch.eye(3)):
        adapter.square.data = square
        outputs.append(adapter(x) - layer(x))
    torch.testing.assert_close(outputs[2], (outputs[0] + outputs[1]) / 2)
    left, values, right = torch.linalg.svd(layer.weight, full_matrices=False)
    torch.testing.assert_close(outputs[3], x @ (left[:, :3] * values[:3] @ right[:3]).T)


def test_training_works_with_downlink_moments_and_segments() -> None:
    torch.manual_seed(0)
    x = torch.randn(120, 8)
    y = (x.sum(1) > 0).long()
    network = nn.Sequential(nn.Linear(8, 400), nn.ReLU(), nn.Linear(400, 2))
    parts = list(torch.arange(120).tensor_split(pretrained.NUM_CLIENTS))
    task = Task(network, Samples(x, y, x, y), parts, 0.01, 16)
    baseline = pretrained.train(task, "identity()", num_rounds=3)
    both = pretrained.train(
        task, "identity()", num_rounds=3, downlink="ecsq(nmse=0.01)", moments=True
    )
    segmented = pretrained.train(task, "identity()", num_rounds=3, segments=2)
    assert baseline.losses[0] == both.losses[0] == segmented.losses[0]
    assert baseline.losses[-1] < 0.5 * baseline.losses[0]
    assert both.losses[-1] < 0.5 * baseline.losses[0]
    assert segmented.fewer_up == pytest.approx(2.0, rel=0.2)
    assert both.fewer_down > 5.0
