"""Ordinary modules train in the simulations, and a mismatch is explained."""

import sys

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional
from torch.utils.checkpoint import checkpoint

from simulations.config import Settings
from simulations.data import hash_dataset, load_dataset
from simulations.data.custom import load_custom_dataset
from simulations.errors import SimulationError
from simulations.local.training import (
    OPTIMIZERS,
    evaluate,
    loss_gradient,
    train_locally,
)
from simulations.models import build_model
from simulations.models.state import load_state
from simulations.report.notes import notes
from simulations.report.summary import read_summaries
from simulations.runner.in_process import train_over_loopback
from simulations.runner.main import main
from simulations.server.preflight import check_task, decide_task
from simulations.storage.results import RunFolder

IMPORTANCE = "md_weighted_greedy(fraction=0.3, limit=1.0, steps=2) >> natural()"


class Ordinary(nn.Module):
    def __init__(self, num_classes):
        super().__init__()
        self.frozen = nn.Conv2d(1, 4, 3).requires_grad_(False)
        self.unused = nn.Linear(64, 64)
        self.hidden = nn.LazyLinear(32)
        self.norm = nn.BatchNorm1d(32)
        self.head = nn.Linear(32, num_classes)

    def forward(self, x):
        x -= 0.5
        x = self.norm(self.hidden(self.frozen(x).view(len(x), -1)))
        return self.head(functional.dropout(x, 0.1)).squeeze()


@pytest.fixture(autouse=True)
def _restore_import_path(monkeypatch):
    monkeypatch.setattr(sys, "path", list(sys.path))


ORDINARY = f"{__name__}:Ordinary"


def write_builder(folder, expression):
    (folder / "own_model.py").write_text(
        "from torch.nn import *\n"
        "def flat(*sizes): return Sequential(Flatten(), Linear(*sizes))\n"
        f"build = {expression}"
    )
    return f"{folder / 'own_model.py'}:build"


@pytest.mark.parametrize("optimizer", OPTIMIZERS)
def test_an_ordinary_module_trains_and_repeats(optimizer):
    data = load_dataset("digits", 17)  # the last batch has one sample
    x, y, results = data.train_x.clone(), data.train_y, []
    for _ in range(2):
        torch.rand(1)
        model = build_model(ORDINARY, (1, 8, 8), 10, seed=0)
        step = OPTIMIZERS[optimizer](model, 0.01, 0.9)
        train_locally(model, step, x, y, batch_size=8, seed=0)
        gradients = loss_gradient(model, x, y, 8)
        results.append((model.state_dict(), gradients, evaluate(model, x[:1], y[:1])))
    torch.testing.assert_close(*results, rtol=0, atol=0)
    assert torch.equal(x, data.train_x)
    initial = build_model(ORDINARY, (1, 8, 8), 10, seed=0).state_dict()
    for name in "frozen.weight", "unused.weight", "hidden.weight":
        has_changed = not torch.equal(initial[name], model.state_dict()[name])
        assert has_changed == (name in gradients) == (name == "hidden.weight")


@pytest.mark.parametrize(
    "changes",
    [
        pytest.param({"uplink": IMPORTANCE, "initial_model": "seed"}, id="importance"),
        {"optimizer": "adamw", "lr": 0.01, "moments": "compressed"},
    ],
)
@pytest.mark.parametrize("device", ["cpu", pytest.param("cuda", marks=pytest.mark.gpu)])
def test_an_ordinary_module_learns_in_a_federation(
    changes, device, tmp_path, monkeypatch
):
    # The report names the GPU, but a simulated one has no name.
    monkeypatch.setattr(torch.cuda, "get_device_name", lambda index: "GPU")
    task = {"model": ORDINARY, "train_samples": 300, "num_rounds": 3, "device": device}
    train_over_loopback(2, Settings(**task, **changes, out=str(tmp_path)))
    _, *rounds = RunFolder(tmp_path).read_rounds()
    assert [entry["num_lost"] for entry in rounds] == [0, 0, 0]
    assert rounds[-1]["devices"][0].startswith(device)
    assert rounds[-1]["accuracy"] > 0.5


@pytest.mark.parametrize(
    ("expression", "shape"),
    [
        ("lambda: Linear(2, 3)", (3, 2)),
        ("lambda input_dim, num_features=3: Linear(input_dim, num_features)", (3, 5)),
        (
            "lambda input_shape, num_classes=1: Linear(*input_shape, num_classes)",
            (7, 5),
        ),
        ("lambda **options: Linear(len(options), options['num_classes'])", (7, 1)),
        ("lambda **options: Linear(2, 3, **options)", (3, 2)),
    ],
)
def test_a_builder_gets_the_arguments_that_it_takes(expression, shape, tmp_path):
    model = build_model(write_builder(tmp_path, expression), (5,), 7, seed=0)
    assert model.weight.shape == shape


@pytest.mark.parametrize(
    ("expression", "cause"),
    [
        ("lambda: flat(60, 10)", r"shape \(1, 8, 8\) .* cannot be multiplied"),
        ("lambda: flat(64, 9)", r"10 classes, found shape \(16, 9\)"),
        ("lambda: flat(64, 1)", r"10 classes, found shape \(16, 1\)"),
        ("lambda: Conv2d(3, 10, 8)", "Repeat the grey channel"),
        ("lambda: Sequential(Flatten(), GRU(64, 10))", "found a tuple"),
        ("lambda: flat(64, 10).requires_grad_(False)", "trainable parameters"),
        ("lambda width: None", "argument: 'width'; only num_classes"),
        ("lambda: None", "found NoneType"),
        ("flat(64, 10)", "already built"),
    ],
)
def test_a_mismatch_is_explained_before_the_run(expression, cause, tmp_path):
    with pytest.raises(SimulationError, match=cause):
        decide_task(Settings(model=write_builder(tmp_path, expression)))


class Checkpointed(nn.Sequential):
    def forward(self, x):
        return checkpoint(self[1], self[0](x), use_reentrant=True)


class Squeezing(nn.Linear):
    def forward(self, x):
        return super().forward(x).squeeze().log_softmax(dim=1)


@pytest.mark.filterwarnings("ignore:.*(jit.script|requires_grad)")
@pytest.mark.parametrize(
    ("build", "dtype"),
    [
        pytest.param(
            lambda: Checkpointed(nn.Linear(2, 8), nn.Linear(8, 2)),
            torch.float32,
            id="checkpointed",
        ),
        pytest.param(
            lambda: torch.jit.script(nn.BatchNorm1d(2)),
            torch.float32,
            id="scripted",
            marks=pytest.mark.skipif(
                not hasattr(torch.jit, "script"), reason="PyTorch has no TorchScript"
            ),
        ),
        pytest.param(lambda: Squeezing(2, 2), torch.float32, id="squeezing"),
        pytest.param(
            lambda: nn.EmbeddingBag(2, 2, sparse=True), torch.int64, id="sparse"
        ),
    ],
)
def test_a_model_that_passes_one_batch_does_not_fail_later(build, dtype):
    model, y = build(), torch.arange(17) % 2
    x = torch.stack([y, y], dim=1).to(dtype)
    assert loss_gradient(model, x, y, 8).keys() == dict(model.named_parameters()).keys()
    optimizer = OPTIMIZERS["adamw"](model, 0.3, 0)
    train_locally(model, optimizer, x, y, batch_size=8, seed=0, epochs=15)
    assert evaluate(model, x, y, 8)[1] == 1


def test_averaged_integers_and_module_versions_are_loaded():
    model, versions = nn.Module(), []
    model.register_buffer("table", torch.tensor([7, -3, 2**61 - 1, 0]))
    model.register_load_state_dict_pre_hook(lambda *args: versions.append(args[3]))
    mean = torch.tensor([7, -3, 2**61 - 1, 5], dtype=torch.float64) * (1 - 1e-15)
    load_state(model, {"table": mean})
    assert model.table.tolist() == [7, -3, 2**61 - 1, 5]
    assert versions == [{"version": 1}]


class CreatesState(nn.Module):
    def __init__(self):
        super().__init__()
        self.head = nn.Linear(64, 10)

    def forward(self, x):
        assert len(x) <= 4
        return self.head(x.flatten(1) + torch.zeros(64).to("cuda"))


@pytest.mark.gpu
def test_a_model_may_create_tensors_on_the_gpu(tmp_path, monkeypatch):
    monkeypatch.setattr(torch.cuda, "get_device_name", lambda index: "GPU")
    task = {"model": f"{__name__}:CreatesState", "train_samples": 200, "batch_size": 4}
    train_over_loopback(2, Settings(**task, num_rounds=2, out=str(tmp_path)))
    assert RunFolder(tmp_path).read_rounds()[-1]["accuracy"] > 0.5
    assert torch.load(tmp_path / "model.pt", weights_only=True)["head.bias"].is_cpu


def test_surplus_outputs_are_reported(tmp_path):
    settings = Settings(model=write_builder(tmp_path, "lambda: flat(64, 99)"))
    (line,) = check_task(settings, decide_task(settings))
    assert "99 outputs, but the data have only 10 classes" in line


@pytest.mark.usefixtures("figures")
def test_a_resume_reports_other_data(tmp_path, capsys):
    path, out = str(tmp_path / "a.npz"), tmp_path / "run"

    def save(x):
        y = np.arange(40) % 2
        np.savez(path, x_train=x, y_train=y, x_test=x, y_test=y)
        for function in load_custom_dataset, load_dataset, hash_dataset:
            function.cache_clear()

    task = {"dataset": path, "model": "logistic"}
    task |= {"out": str(out), "checkpoint": str(out / "run.ckpt")}
    command = ["--dataset", path, "--model", "logistic", "--num-clients", "2"]
    command += [
        "--num-rounds",
        "1",
        "--out",
        str(tmp_path),
        "--name",
        "run",
        "--resume",
    ]
    save(np.eye(40))
    train_over_loopback(2, Settings(**task, num_rounds=1))
    save(np.eye(40))
    assert main(command) == 0
    save(2 * np.eye(40))
    assert main(command) == 1
    assert "holds a run with a different data_hash" in capsys.readouterr().err
    train_over_loopback(2, Settings(**task, num_rounds=2))  # as `flwr run` resumes
    assert "until round 1 the run had data_hash" in " ".join(notes(read_summaries(out)))
