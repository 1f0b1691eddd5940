"""A result folder says how to use its model."""

from pathlib import Path

import numpy as np
import pytest
import torch

from fl_lowrank.simulations import load_model
from simulations.errors import SimulationError
from simulations.storage.results import RunFolder, read_configs
from tests.support.small_task import Binary

FLAGS = "--dataset d.npz --engine loopback --num-clients 2 --num-rounds 1 --name a"
BINARY = f"{FLAGS} --model tests.support.small_task:Binary --uplink none"
X = np.random.default_rng(0).integers(256, size=(40, 5, 6, 3), dtype=np.uint8)


@pytest.fixture(autouse=True)
def _write_data(tmp_path):
    y = ["yes", "no"] * 20
    np.savez(tmp_path / "d.npz", x=X, y=y, x_test=X, y_test=y)


def test_the_model_and_its_description_repeat_the_test_loss(simulate):
    simulate(BINARY)
    Path("d.npz").unlink()
    model, folder = load_model("runs/a"), RunFolder(Path("runs/a"))
    assert not model.training
    task = folder.read("config.json")["task"]
    assert (task["class_names"], task["input_shape"]) == (["no", "yes"], [3, 5, 6])
    assert task["returns_probability"]
    conversion = {"moves_channels": True, "divisor": 255, "mean": [0], "std": [1]}
    assert task["conversion"] == conversion
    p = model(torch.from_numpy(X).movedim(-1, 1) / 255).detach()
    loss = torch.nn.BCELoss()(p, torch.tensor([[1.0], [0.0]] * 20))
    assert float(loss) == pytest.approx(folder.read_rounds()[-1]["loss"], rel=1e-5)


@pytest.mark.parametrize("more", ["--num-rounds 2", "--seeds 2"])
def test_a_run_that_began_with_two_outputs_keeps_them(more, simulate, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(Binary.__init__, "__defaults__", (2,))
        simulate(BINARY)
    simulate(f"--name a --resume {more}")
    configs = read_configs(Path("runs/a"))
    assert all(config["arrays"]["bias"] == [2] for config in configs.values())
    if len(configs) == 1:
        assert load_model("runs/a").out_features == 2


def test_an_unusable_folder_gets_a_clear_error(simulate):
    with pytest.raises(SimulationError, match=r"expected model\.pt"):
        load_model("runs/a")
    simulate(BINARY)
    Path("runs/a/model.pt").write_bytes(b"")
    with pytest.raises(SimulationError, match="expected the weights of"):
        load_model("runs/a")
    Path("runs/a/config.json").write_text("{}")
    with pytest.raises(SimulationError, match="expected the model's description"):
        load_model("runs/a")
