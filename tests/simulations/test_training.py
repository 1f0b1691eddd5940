import copy

import pytest
import torch
from torch.nn import functional

from simulations.config import Settings
from simulations.data import load_dataset
from simulations.local.training import SGD, evaluate, loss_gradient, train_locally
from simulations.models import build_model
from simulations.runner.in_process import train_over_loopback


def test_steps_equal_those_of_torch() -> None:
    data = load_dataset("digits", 64)
    model = build_model("digits-cnn", data.sample_shape, 10, seed=0)
    oracle = copy.deepcopy(model)
    # One batch holds all samples, so their order does not matter.
    train_locally(
        model,
        SGD(model, lr=0.1, momentum=0.9),
        data.train_x,
        data.train_y,
        epochs=5,
        batch_size=64,
        seed=0,
    )
    optimizer = torch.optim.SGD(oracle.parameters(), lr=0.1, momentum=0.9)
    for _ in range(5):
        optimizer.zero_grad()
        functional.cross_entropy(oracle(data.train_x), data.train_y).backward()
        optimizer.step()
    for found, expected in zip(model.parameters(), oracle.parameters(), strict=True):
        torch.testing.assert_close(found, expected, rtol=1e-4, atol=1e-6)


def test_bfloat16_training_keeps_float32_parameters() -> None:
    data = load_dataset("digits", 64)
    trained = {}
    for precision in ("float32", "bfloat16"):
        model = build_model("digits-cnn", data.sample_shape, 10, seed=0)
        start = copy.deepcopy(model.state_dict())
        train_locally(
            model,
            SGD(model, lr=0.1, momentum=0.9),
            data.train_x,
            data.train_y,
            epochs=5,
            batch_size=64,
            seed=0,
            precision=precision,
        )
        trained[precision] = {
            name: value - start[name] for name, value in model.state_dict().items()
        }
    for name, exact in trained["float32"].items():
        rough = trained["bfloat16"][name]
        assert rough.dtype == torch.float32
        assert 0 < (rough - exact).norm() < 0.1 * exact.norm()


def test_gradients_equal_those_of_torch() -> None:
    data = load_dataset("digits", 64)
    model = build_model("digits-cnn-bn", data.sample_shape, 10, seed=0)
    oracle = copy.deepcopy(model).train()
    found = loss_gradient(model, data.train_x, data.train_y)
    functional.cross_entropy(oracle(data.train_x), data.train_y).backward()
    expected = {name: p.grad for name, p in oracle.named_parameters()}
    assert found.keys() == expected.keys()
    for name, gradient in found.items():
        torch.testing.assert_close(gradient, expected[name], rtol=1e-4, atol=1e-6)


@pytest.mark.parametrize("batch_size", [2, 16, 100])
def test_the_gradient_is_accumulated_in_batches(batch_size: int) -> None:
    data = load_dataset("digits", 50)
    model = build_model("mlp", data.sample_shape, 10, seed=0)
    expected, sizes = loss_gradient(model, data.train_x, data.train_y), []
    model.register_forward_pre_hook(lambda _, inputs: sizes.append(len(inputs[0])))
    found = loss_gradient(model, data.train_x, data.train_y, batch_size)
    torch.testing.assert_close(found, expected)
    assert max(sizes) <= batch_size


def test_a_leftover_sample_does_not_fail_in_batchnorm() -> None:
    data = load_dataset("digits", 17)
    model = build_model("resnet18-narrow", data.sample_shape, 10, seed=0)
    x, y, optimizer = data.train_x, data.train_y, SGD(model, lr=0.01)
    assert train_locally(model, optimizer, x, y, batch_size=16, seed=0) > 0
    assert all(g.isfinite().all() for g in loss_gradient(model, x, y, 16).values())
    with pytest.raises(ValueError, match="more than 1 value"):
        train_locally(model, optimizer, x, y, batch_size=1, seed=0)


@pytest.mark.slow
def test_training_learns_and_is_reproducible() -> None:
    data = load_dataset("digits")
    accuracies = []
    for _ in range(2):
        model = build_model("digits-cnn", data.sample_shape, 10, seed=0)
        before = evaluate(model, data.test_x, data.test_y)
        train_locally(
            model,
            SGD(model, lr=0.1, momentum=0.0),
            data.train_x,
            data.train_y,
            epochs=3,
            batch_size=16,
            seed=7,
        )
        after = evaluate(model, data.test_x, data.test_y)
        assert after[1] > 0.85 > before[1]
        accuracies.append(after)
    assert accuracies[0] == accuracies[1]


def test_one_batch_at_a_time_moves_to_the_device(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    sizes, move = [], torch.Tensor.to

    def record_move(x, *args, **options):
        if x.ndim == 4 and args and isinstance(args[0], torch.device):
            sizes.append(len(x))
        return move(x, *args, **options)

    monkeypatch.setattr(torch.Tensor, "to", record_move)
    train_over_loopback(1, Settings(model="logistic", partition="iid", num_rounds=1))
    assert max(sizes) == 256  # of 1,437 training and 360 test samples


def test_evaluation_in_batches_equals_evaluation_at_once() -> None:
    model = build_model("logistic", (3,), 2, seed=0)
    x = torch.randn(5000, 3, generator=torch.Generator().manual_seed(0))
    y = (x[:, 0] > 0).long()
    loss, accuracy = evaluate(model, x, y)
    with torch.no_grad():
        logits = model(x)
    assert abs(loss - float(functional.cross_entropy(logits, y))) < 1e-5
    assert accuracy == int((logits.argmax(dim=1) == y).sum()) / 5000
