import pytest
import torch

from simulations.data.plays import plays
from simulations.local.training import train_locally
from simulations.models import build_model
from simulations.papers.moments.main import main
from simulations.papers.moments.measuring import adam_step, error
from simulations.papers.moments.methods import METHODS, CountSketch, fit
from simulations.papers.moments.sampling import LEARNING_RATE, TextTraining


def _tensors() -> dict[str, torch.Tensor]:
    generator = torch.Generator().manual_seed(0)
    return {"a": torch.randn(60, 50, generator=generator), "b": torch.ones(30)}


def test_adam_step_equals_the_optimizers_step() -> None:
    data = plays("Ann:\nabcdefg hijk\n\nBob:\nlmnop qrstuv\n\n" * 60)
    model = build_model("transformer", data.sample_shape, data.num_classes, seed=0)
    training = TextTraining(model, data)
    for group in training.optimizer.param_groups:
        group["weight_decay"] = 0.0
    batch = {"steps": 3, "batch_size": 4, "seed": 0}
    train_locally(model, training.optimizer, data.train_x, data.train_y, **batch)
    before = {name: p.detach().clone() for name, p in model.named_parameters()}
    (moments,) = training.take_snapshots(steps=1, times=1, seed=1)
    assert moments.steps == 4
    moved = {
        name: (before[name] - p.detach()) / LEARNING_RATE
        for name, p in model.named_parameters()
    }
    assert error(adam_step(moments), moved) < 1e-3


@pytest.mark.parametrize("name", METHODS)
def test_fit_finds_the_most_accurate_codec_within_the_size(name: str) -> None:
    tensors = _tensors()
    codec = fit(METHODS[name], tensors, compression=12)
    data = codec.encode(tensors, turn=3)
    # Ranks are integers, so the size can fall short of the limit.
    assert 0.8 < len(data) / (4 * 3030 / 12) <= 1
    assert codec.decode(data, tensors).keys() == tensors.keys()


def test_count_sketch_recovers_a_sparse_tensor() -> None:
    sparse = {"a": torch.zeros(999), "b": torch.tensor([1.0, -2.0])}
    codec = CountSketch(share=0.5)
    found = codec.decode(codec.encode(sparse, turn=1), sparse)
    assert torch.equal(found["b"], sparse["b"])


def test_fewer_steps_than_snapshots_are_rejected(
    capsys: pytest.CaptureFixture[str],
) -> None:
    # Zero steps between snapshots would mean a full pass over the text.
    assert main(["--num-steps", "4"]) == 1
    assert "--num-steps must be from 5" in capsys.readouterr().err
