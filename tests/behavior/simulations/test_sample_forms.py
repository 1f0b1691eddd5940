"""A user's model gets the batches of a DataLoader, and its output is read rightly."""

import json
import sys
from dataclasses import replace
from types import ModuleType

import pytest
import torch
from sklearn.metrics import balanced_accuracy_score
from torch import nn
from torch.nn import functional

from simulations.config import Settings
from simulations.data.custom import samples
from simulations.data.custom.load import load_custom_dataset
from simulations.errors import SimulationError
from simulations.local.training import evaluate, loss_gradient
from simulations.runner.in_process import train_over_loopback
from simulations.runner.resuming import with_stored_form
from simulations.server import rounds
from simulations.server.preflight import decide_task
from simulations.storage.results import (
    RunFolder,
    changed_settings,
    stored_settings,
)
from tests.support.reports import write_labels

Y = (torch.arange(40) % 4 == 0).long()
X = torch.rand(40, 5, 6, generator=torch.Generator().manual_seed(0)) + Y[:, None, None]
PIXELS = (100 * X).byte()


class Net(nn.Linear):
    def __init__(self, before=lambda x: x, after=lambda x: x, num_outputs=2):
        super().__init__(30, num_outputs)
        self.before, self.after = before, after

    def forward(self, x):
        return self.after(super().forward(self.before(x).flatten(1)))


@pytest.fixture
def define(tmp_path, monkeypatch):
    """Return a function that gives the settings for samples and a model's builder."""
    module = ModuleType(tmp_path.name)
    monkeypatch.setitem(sys.modules, tmp_path.name, module)
    monkeypatch.setattr(sys, "path", list(sys.path))

    def define_task(x, build, **changes):
        module.load, module.build = lambda: [list(zip(x, Y, strict=True))] * 2, build
        task = {"dataset": f"{tmp_path.name}:load", "model": f"{tmp_path.name}:build"}
        task |= {"partition": "iid", "num_rounds": 1, "uplink": "identity()"}
        return Settings(**task | {"out": str(tmp_path)} | changes)

    return define_task


def record_into(batches):
    return lambda: Net(lambda x: batches.append(x) or x.float() / 100)


@pytest.mark.parametrize(
    "x",
    [
        pytest.param(X.double() / 3, id="float64"),
        pytest.param(X.bfloat16(), id="bfloat16"),
        X > 1,
        PIXELS.view(40, 5, 2, 3),
        PIXELS.long(),
        PIXELS.to(torch.uint16),
    ],
)
def test_tensors_keep_their_axes_dtype_and_values(x, define, tmp_path):
    batches = []
    settings = define(x, record_into(batches), batch_size=8)
    assert decide_task(settings).spec.form == "unchanged"
    batches.clear()
    train_over_loopback(2, replace(settings, samples="unchanged"))
    dtype = torch.int32 if x.dtype == torch.uint16 else x.dtype  # for PyTorch 2.9
    assert {batch.dtype for batch in batches} == {dtype}
    assert max(map(len, batches)) == 8
    rows = x.tolist()
    assert all(row in rows for batch in batches for row in batch.tolist())


@pytest.mark.parametrize(
    ("x", "build", "form", "warns"),
    [
        (X, Net, "unchanged", False),
        (X.numpy(), Net, "converted", False),
        (X.double(), Net, "converted", False),
        (X, lambda: nn.Sequential(nn.Conv2d(1, 1, 1), Net()), "converted", False),
        (X, lambda: nn.Sequential(nn.Dropout(), Net()), "unchanged", False),
        (X, lambda: Net(lambda x: x.transpose(1, 2)), "unchanged", True),
        (PIXELS, lambda: Net(lambda x: x / 255), "unchanged", True),
        (
            PIXELS.long(),
            lambda: nn.Sequential(nn.Embedding(256, 2), nn.Flatten(), nn.LazyLinear(2)),
            "unchanged",
            False,
        ),
    ],
)
def test_auto_prefers_unchanged_tensors(x, build, form, warns, define):
    settings = define(x, build)
    assert decide_task(settings).spec.form == form
    assert "".join(decide_task(settings).warnings).count("--samples converted") == warns
    assert not decide_task(replace(settings, samples=form)).warnings
    assert decide_task(replace(settings, model="mlp")).spec.form == "converted"


def test_the_command_warns_once_if_the_form_matters(define, simulate):
    settings = define(PIXELS, record_into([]))
    flags = f"--dataset {settings.dataset} --model {settings.model} --engine loopback"
    flags += " --num-clients 2 --num-rounds 1 --batch-size 4 --batch-size 8"
    assert simulate(flags).count(f"Warning: {decide_task(settings).warnings[0]}\n") == 1


def test_an_error_shows_both_forms(define):
    pattern = r"unchanged.*\(5, 6\).*converted.*\(1, 5, 6\)"
    with pytest.raises(SimulationError, match=pattern):
        decide_task(define(X, lambda: nn.Linear(7, 2)))


def test_an_error_names_the_form_that_would_work(define):
    with pytest.raises(SimulationError, match="--samples unchanged"):
        decide_task(define(X.numpy(), lambda: nn.Sequential(nn.Conv1d(5, 5, 1), Net())))


@pytest.mark.parametrize(
    ("fail", "remedy"),
    [(lambda x: torch.empty(2**50), "Lower batch-size"), (torch.Tensor.cuda, "device")],
)
def test_a_missing_resource_selects_no_form(fail, remedy, define):
    with pytest.raises(SimulationError, match=remedy):
        decide_task(define(X, lambda: Net(lambda x: fail(x) if x.ndim == 3 else x)))


@pytest.mark.parametrize(
    "after",
    [
        lambda z: z,
        torch.squeeze,
        pytest.param(lambda z: {"logits": z[:, 0]}, id="in a dict"),
        nn.Sigmoid(),
        lambda z: 1 / (1 + (-z).exp()).view(-1),
    ],
)
def test_one_output_has_the_binary_cross_entropy(after, define):
    def build():
        model = Net(after=after, num_outputs=1)
        nn.init.constant_(model.weight, 0.001)
        nn.init.constant_(model.bias, 0.5)  # logits that look like probabilities
        return model

    settings = define(X, build)
    model, plain = decide_task(settings).spec.build_model(settings), build()
    logits = functional.linear(X.flatten(1), plain.weight, plain.bias)[:, 0]
    loss = functional.binary_cross_entropy_with_logits(logits, Y.float())
    loss.backward()
    assert evaluate(model, X, Y, 1) == pytest.approx((loss.item(), 0.25))
    torch.testing.assert_close(loss_gradient(model, X, Y)["weight"], plain.weight.grad)


def test_a_run_records_its_model_and_balanced_accuracy(define, tmp_path, caplog):
    settings = define(X - 1, lambda: Net(after=torch.sigmoid, num_outputs=1), lr=0.003)
    train_over_loopback(2, replace(settings, size_skew=0))
    model, folder = Net(num_outputs=1), RunFolder(tmp_path)
    model.load_state_dict(torch.load(tmp_path / "model.pt", weights_only=True))
    logits, last = model(X - 1)[:, 0], folder.read_rounds()[-1]
    loss = functional.binary_cross_entropy_with_logits(logits, Y.float())
    assert last["loss"] == pytest.approx(loss.item())
    expected = balanced_accuracy_score(Y, logits > 0)
    assert last["balanced_accuracy"] == pytest.approx(expected) != last["accuracy"]
    assert folder.read("config.json")["samples"] == "unchanged"
    partition = folder.read("partition.json")
    assert (partition["test_class_counts"], partition["num_held_out"]) == ([30, 10], 4)
    assert "holds out 10%" in caplog.text


def test_a_run_of_an_experiment_saves_no_model(tmp_path):
    write_labels(tmp_path, {"row": "row"})
    RunFolder.named(str(tmp_path / "row" / "seed-0")).write_model(Net())
    assert not list(tmp_path.rglob("*.pt"))


def test_the_advice_on_the_initial_model_names_the_flag(define, caplog):
    def build():
        return nn.Sequential(
            Net(num_outputs=600), nn.Linear(600, 600), nn.Linear(600, 2)
        )

    train_over_loopback(4, define(X, build, uplink="auto", num_rounds=2, lr=0.001))
    assert "--initial-model seed" in caplog.text
    assert "build_initial_model" not in caplog.text


@pytest.mark.parametrize("out", ["old", "elsewhere"])
def test_a_run_without_a_form_resumes_as_it_began(out, define, tmp_path, monkeypatch):
    batches, old = [], RunFolder(tmp_path / "old")
    places = {"out": str(old.path), "checkpoint": str(tmp_path / "run.ckpt")}
    settings = define(PIXELS % 2, record_into(batches), **places)
    with monkeypatch.context() as patch:  # as in release 0.15
        patch.setattr(rounds, "TEXTS", [settings.dataset])  # no balanced accuracy
        patch.setattr(samples, "_has_pixels", lambda x: True)
        train_over_loopback(2, replace(settings, samples="converted"))
    config = old.read("config.json")
    del config["samples"], config["run_config"]["samples"]
    (old.path / "config.json").write_text(json.dumps(config))
    load_custom_dataset.cache_clear()
    batches.clear()

    assert with_stored_form(settings, tmp_path).samples == "converted"
    assert changed_settings(stored_settings(config), {"samples": "unchanged"})
    train_over_loopback(2, replace(settings, num_rounds=2, out=str(tmp_path / out)))
    assert torch.cat(batches).shape[1:] == (1, 5, 6)
    assert torch.cat(batches).max() == pytest.approx(1 / 255)
    now = RunFolder(tmp_path / out).read("config.json")
    assert (now["samples"], now["data_hash"]) == ("converted", config["data_hash"])
    assert "earlier" not in now
