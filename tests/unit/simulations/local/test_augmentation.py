"""Random crops and flips equal those that slicing gives."""

import itertools

import numpy as np
import pytest
import torch

from simulations.errors import SimulationError
from simulations.local.augmentation import augment_batch, check_augmentation
from simulations.local.training import SGD, train_locally
from simulations.models import build_model


@pytest.mark.parametrize(("name", "steps"), [("crop", [1]), ("crop-flip", [1, -1])])
def test_each_sample_gets_its_own_crop(name, steps):
    image = torch.arange(1.0, 257).view(2, 8, 16)
    padded = np.pad(image, ((0, 0), (1, 1), (2, 2)))
    expected = {
        padded[:, top : top + 8, left : left + 16][..., ::step].tobytes()
        for top, left, step in itertools.product(range(3), range(5), steps)
    }
    found = augment_batch(image.repeat(500, 1, 1, 1), name, np.random.default_rng(0))
    assert found.is_contiguous()
    assert {x.numpy().tobytes() for x in found} == expected


def record_batches(augment, seed):
    model, batches = build_model("logistic", (1, 8, 8), 2, seed=0), []
    model.register_forward_pre_hook(lambda _, inputs: batches.append(inputs[0]))
    x = torch.arange(1.0, 11).view(-1, 1, 1, 1).repeat(1, 1, 8, 8)
    options = {"batch_size": 4, "epochs": 2, "seed": seed, "augment": augment}
    train_locally(model, SGD(model, 0.0), x, torch.arange(10) % 2, **options)
    return torch.cat(batches)


def test_augmentation_follows_the_seed_and_keeps_the_batch_order():
    cropped = record_batches("crop", 1)
    assert torch.equal(cropped, record_batches("crop", 1))
    assert not torch.equal(cropped == 0, record_batches("crop", 2) == 0)
    assert torch.equal(cropped[..., 4, 4], record_batches("none", 1)[..., 4, 4])


@pytest.mark.parametrize("shape", [(30,), (28, 28), (32, 32, 3), (1, 8, 8, 8)])
def test_other_samples_are_rejected(shape):
    with pytest.raises(SimulationError, match="expects images"):
        check_augmentation("crop", shape)


@pytest.mark.gpu
def test_a_gpu_trains_the_same_protocol():
    x = torch.randn(16, 3, 16, 16, generator=torch.Generator().manual_seed(0))
    options = {"batch_size": 4, "seed": 0, "augment": "crop-flip", "proximal_mu": 1.0}
    states = []
    for device in "cpu", "cuda":
        model = build_model("lenet", (3, 16, 16), 2, seed=0).to(device)
        sgd = SGD(model, 0.05, 0.9, 0.1)
        train_locally(model, sgd, x, torch.arange(16) % 2, **options)
        states.append({name: p.cpu() for name, p in model.state_dict().items()})
    torch.testing.assert_close(*states, rtol=0, atol=1e-3)
