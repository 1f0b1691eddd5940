"""A simulated client computes on its own samples what plain PyTorch computes."""

import pytest
import torch
from flwr.app import ArrayRecord, ConfigRecord, Context, Message, RecordDict
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from fl_lowrank.research.moments import FIRST
from fl_lowrank.tools.testing import LoopbackGrid
from simulations.client_app import app, local_gradient
from simulations.config import Settings, default_run_config
from simulations.data import load_dataset, partition_dataset
from simulations.models import build_model
from tests.support.mod_requests import message

NUM_CLIENTS = 3
#: One batch holds all samples of a client, so their order does not matter.
RUN_CONFIG = {"train-samples": 120, "batch-size": 120, "local-epochs": 2}
LR = 0.07
MOMENTUM = 0.6


def create_settings(**changes: object) -> Settings:
    own = {key.replace("_", "-"): value for key, value in changes.items()}
    return Settings.from_run_config(default_run_config() | RUN_CONFIG | own)


def create_model(settings: Settings) -> nn.Module:
    """Return a model that differs from the one that clients build from their seed."""
    data = load_dataset(settings.dataset, settings.train_samples)
    return build_model(settings.model, data.sample_shape, data.num_classes, seed=99)


def select_samples(settings: Settings, client: int, task: str) -> tuple[Tensor, Tensor]:
    """Return the first tenth of a partition to evaluate, and the rest to train."""
    data = load_dataset(settings.dataset, settings.train_samples)
    own = partition_dataset(settings.partitioning, NUM_CLIENTS)[client]
    chosen = own[len(own) // 10 :] if task == "train" else own[: len(own) // 10]
    return data.train_x[chosen], data.train_y[chosen]


def compute_gradient(settings: Settings, client: int) -> dict[str, Tensor]:
    x, y = select_samples(settings, client, "train")
    model = create_model(settings)
    cross_entropy(model(x), y).backward()
    return {name: parameter.grad for name, parameter in model.named_parameters()}


def ask(
    settings: Settings, client: int, task: str, round_: int = 1, **records: ArrayRecord
) -> RecordDict:
    grid = LoopbackGrid(app, NUM_CLIENTS, run_config=settings.to_run_config())
    arrays = ArrayRecord(create_model(settings).state_dict())
    config = ConfigRecord({"lr": LR, "server-round": round_})
    content = RecordDict({"arrays": arrays, "config": config, **records})
    (reply,) = grid.send_and_receive([Message(content, grid.node_ids[client], task)])
    return reply.content


@pytest.mark.parametrize("client", range(NUM_CLIENTS))
def test_a_client_trains_the_received_model_on_its_partition(client: int) -> None:
    settings = create_settings(momentum=MOMENTUM)
    x, y = select_samples(settings, client, "train")
    model = create_model(settings)
    optimizer = torch.optim.SGD(model.parameters(), LR, MOMENTUM)
    losses = []
    for _ in range(2):
        optimizer.zero_grad()
        loss = cross_entropy(model(x), y)
        loss.backward()
        optimizer.step()
        losses.append(loss.item())

    reply = ask(settings, client, "train")
    found = reply["arrays"].to_torch_state_dict()
    torch.testing.assert_close(found, model.state_dict())
    assert reply["metrics"]["num-examples"] == len(y)
    assert reply["metrics"]["train_loss"] == pytest.approx(sum(losses) / 2, rel=1e-5)


@pytest.mark.parametrize("client", range(NUM_CLIENTS))
def test_a_client_evaluates_on_the_samples_that_it_holds_out(client: int) -> None:
    settings = create_settings(model="digits-cnn-bn")
    x, y = select_samples(settings, client, "evaluate")
    logits = create_model(settings).eval()(x)
    expected = {
        "num-examples": len(y),
        "eval_loss": cross_entropy(logits, y).item(),
        "eval_accuracy": (logits.argmax(1) == y).double().mean().item(),
    }
    found = ask(settings, client, "evaluate")["metrics"]
    assert dict(found) == pytest.approx(expected, rel=1e-5)


def test_each_round_has_its_own_batches() -> None:
    settings = create_settings(batch_size=4, local_steps=1)
    first, again, second = (
        ask(settings, 0, "train", round_)["metrics"]["train_loss"]
        for round_ in (1, 1, 2)
    )
    assert first == again != second


def test_a_client_continues_from_the_moments_that_it_receives() -> None:
    """Two of Adam's steps with one gradient g leave the first moment 0.19 g."""
    settings = create_settings(optimizer="adamw", moments="float32", local_steps=1)
    moments = ask(settings, 0, "train")["moments"]
    found = ask(settings, 0, "train", moments=moments)["moments"].to_torch_state_dict()
    for name, gradient in compute_gradient(settings, 0).items():
        torch.testing.assert_close(found[FIRST + name], 0.19 * gradient)


def test_importance_weights_get_the_gradient_of_the_clients_loss() -> None:
    settings = create_settings()
    node_config = {"partition-id": 1, "num-partitions": NUM_CLIENTS}
    context = Context(1, 7, node_config, RecordDict(), settings.to_run_config())
    request = message(None, {"server-round": 1})
    found = local_gradient(create_model(settings).state_dict(), request, context)
    torch.testing.assert_close(found, compute_gradient(settings, 1))
