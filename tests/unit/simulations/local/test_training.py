import copy
from contextlib import nullcontext

import pytest
import torch
from torch.nn import functional
from torch.nn.utils import parameters_to_vector
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from simulations import client_app
from simulations.config import Settings
from simulations.data import load_dataset
from simulations.local.training import SGD, evaluate, loss_gradient, train_locally
from simulations.models import build_model
from simulations.runner.in_process import train_over_loopback
from tests.support.simulated_gpu import GPU, SimulatedGpu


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


class CountWaits(TorchDispatchMode):
    """Counts the copies between the CPU and the simulated GPU, each of which waits."""

    count = 0

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        result = func(*args, **(kwargs or {}))
        name = func.overloadpacket.__name__
        if name in ("_to_copy", "copy_", "index"):
            tensors = [x for x in tree_leaves((args, result)) if torch.is_tensor(x)]
            self.count += len({x.device for x in tensors}) > 1
        self.count += name in ("_local_scalar_dense", "nonzero", "equal")
        return result


@pytest.mark.parametrize(("upload_bytes", "uploads"), [(2**24, 1), (4 * 16 * 256, 3)])
def test_no_step_waits_for_a_gpu(upload_bytes, uploads, monkeypatch) -> None:
    monkeypatch.setattr(
        "fl_lowrank.simulations.local.training._UPLOAD_BYTES", upload_bytes
    )
    # Autocast does not know the simulated device.
    monkeypatch.setattr(torch, "autocast", lambda *_, **__: nullcontext())
    data = load_dataset("digits", 40)
    options = {"batch_size": 16, "seed": 0, "steps": 12, "augment": "crop-flip"}
    options |= {"proximal_mu": 0.1, "max_grad_norm": 0.5}

    def train(model):
        optimizer = SGD(model, lr=0.1, momentum=0.9, weight_decay=0.01)
        return train_locally(model, optimizer, data.train_x, data.train_y, **options)

    model = build_model("mlp", data.sample_shape, 10, seed=0)
    expected = train(copy.deepcopy(model))
    with SimulatedGpu():
        model.to(GPU)
        with CountWaits() as waits:
            assert train(model) == pytest.approx(expected)  # the same batches and draws
    # Samples, labels and draws go up together, and the mean loss comes down.
    assert waits.count == 3 * uploads + 1


def test_gradients_are_clipped() -> None:
    data = load_dataset("digits", 16)
    model = build_model("mlp", data.sample_shape, 10, seed=0)
    before = parameters_to_vector(model.parameters())
    samples = data.train_x, data.train_y
    train_locally(
        model, SGD(model, 2.0), *samples, batch_size=16, seed=0, max_grad_norm=0.01
    )
    step = parameters_to_vector(model.parameters()) - before
    assert step.norm().item() == pytest.approx(2.0 * 0.01, rel=1e-3)


def test_the_learning_rate_decays_after_each_round() -> None:
    settings = Settings(lr=0.1, lr_decay=0.5)
    assert [settings.lr_in(number) for number in (1, 2, 4)] == [0.1, 0.05, 0.0125]


@pytest.mark.parametrize(
    ("model", "count"), [("logistic", 1), ("tests.support.small_task:Classifier", 4)]
)
def test_only_a_users_model_is_built_for_each_message(
    model, count, monkeypatch
) -> None:
    trained = []
    monkeypatch.setattr(
        client_app, "train_locally", lambda m, *_, **__: trained.append(m) or 1.0
    )
    dataset = "tests.support.small_task:load_images"
    train_over_loopback(
        2, Settings(dataset=dataset, model=model, num_rounds=2, uplink="none")
    )
    assert len(set(trained)) == count
