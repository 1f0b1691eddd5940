"""The clients and data of a task of `benchmarks.accuracy`, and how they train."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import pairwise
from statistics import fmean
from typing import Any

import numpy as np
import torch
from flwr.serverapp.strategy import FedAvg
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from fl_lowrank.compare.record import Call
from fl_lowrank.downlink.precision import Observations
from simulations.data import Dataset, Partitioning, load_dataset, partition_dataset
from simulations.data.partition import Indices

BATCH_SIZE, DIRICHLET_ALPHA = 32, 0.5

type Optimizer = Callable[[list[nn.Parameter], int], torch.optim.Optimizer]
#: The settings of `Compressed`; None for plain Flower.
type Settings = Mapping[str, Any] | None


def build_mlp(*widths: int) -> nn.Sequential:
    """Build a fully connected ReLU network."""
    layers: list[nn.Module] = [nn.Flatten()]
    for inputs, outputs in pairwise(widths):
        layers += nn.Linear(inputs, outputs), nn.ReLU()
    return nn.Sequential(*layers[:-1])


def sgd(lr: float, momentum: float = 0.0, decay_after: Sequence[int] = ()) -> Optimizer:
    """Return SGD whose learning rate falls tenfold after each of the given rounds."""

    def build(parameters: list[nn.Parameter], round_: int) -> torch.optim.Optimizer:
        decays = sum(round_ > last for last in decay_after)
        return torch.optim.SGD(parameters, lr * 0.1**decays, momentum)

    return build


def compute_loss(model: nn.Module, images: Tensor, labels: Tensor) -> Tensor:
    """Return the cross-entropy of a batch."""
    return cross_entropy(model(images), labels)


def measure_accuracy(model: nn.Module, images: Tensor, labels: Tensor) -> float:
    """Return the accuracy in percent."""
    return 100.0 * float((model(images).argmax(1) == labels).float().mean())


def measure_in_batches(model: nn.Module, images: Tensor, labels: Tensor) -> float:
    """Return the accuracy in percent, in batches of 100 images."""
    batches = zip(images.split(100), labels.split(100), strict=True)
    return fmean(measure_accuracy(model, *batch) for batch in batches)


def load_partitions(task: Task, seed: int) -> tuple[Dataset, Sequence[Indices]]:
    """Return a task's dataset, and each client's samples, with non-IID labels."""
    partitioning = Partitioning(
        task.dataset, task.num_samples, "dirichlet", DIRICHLET_ALPHA, 0.0, 0, seed
    )
    data = load_dataset(task.dataset, task.num_samples)
    return data, partition_dataset(partitioning, task.num_clients)


_SMALL_MLP, _SGD = partial(build_mlp, 784, 128, 10), sgd(0.03)
_USUAL = Observations()


@dataclass(frozen=True)
class Outcome:
    """A run's test accuracy in percent, its bytes, CPU time, warnings and messages."""

    accuracy: float
    bytes_up: int
    bytes_down: int
    seconds: float
    warnings: Sequence[str] = ()
    calls: Sequence[Call] = ()


@dataclass(frozen=True)
class Task:
    """A federated run, whose score is the mean over its last ``evaluated_rounds``.

    Arrays whose names start with one of ``local`` are not exchanged. Each client keeps
    its own, and the score is also averaged over the clients' models. A method other
    than a strategy of Flower has its own ``run``; see `benchmarks.tasks.methods`.
    """

    dataset: str = "fashion-mnist"
    model: Callable[[], nn.Module] = _SMALL_MLP
    strategy: Callable[..., FedAvg] = FedAvg
    optimizer: Optimizer = _SGD
    num_samples: int = 4000
    num_clients: int = 10
    clients_per_round: int = 5
    num_rounds: int = 20
    local_epochs: int = 1
    local_steps: int = 0  # in each epoch; 0 for one pass over the client's data
    batch_size: int = BATCH_SIZE
    evaluated_rounds: int = 3
    load: Callable[[Task, int], tuple[Dataset, Sequence[Indices]]] = load_partitions
    loss: Callable[[nn.Module, Tensor, Tensor], Tensor] = compute_loss
    score: Callable[[nn.Module, Tensor, Tensor], float] = measure_accuracy
    local: tuple[str, ...] = ()
    evaluates_on_clients: bool = False  # all do; the models that they get are scored
    takes_turns: bool = False  # clients train in a fixed order, instead of at random
    run: Callable[[Federation, Settings], Outcome] | None = None
    observed: Observations = _USUAL  # what the server finds out about the method


class Federation:
    """The clients of a task, whose data, sampling and batches follow from the seed."""

    def __init__(self, task: Task, seed: int) -> None:
        self.task, self.seed = task, seed
        self.data, self.partitions = task.load(task, seed)
        torch.manual_seed(seed)
        self.model = task.model()

    def sample_clients(self, round_: int) -> list[int]:
        """Return the clients of a round."""
        num_clients, count = self.task.num_clients, self.task.clients_per_round
        if self.task.takes_turns:
            return [(round_ * count + i) % num_clients for i in range(count)]
        order = np.random.default_rng((self.seed, round_)).permutation(num_clients)
        return [int(client) for client in order[:count]]

    def count_examples(self, client: int) -> int:
        """Return the size of a client's data."""
        return len(self.partitions[client])

    def train(
        self,
        model: nn.Module,
        client: int,
        round_: int,
        adjust_gradients: Callable[[], object] = lambda: None,
    ) -> None:
        """Train a model on a client's data."""
        task, data = self.task, self.data
        trained = [p for p in model.train().parameters() if p.requires_grad]
        optimizer = task.optimizer(trained, round_)
        rng = np.random.default_rng((self.seed, round_, client))
        for _ in range(task.local_epochs):
            samples = torch.from_numpy(rng.permutation(self.partitions[client]))
            batches = list(samples.split(task.batch_size))
            for step in range(task.local_steps or len(batches)):
                batch = batches[step % len(batches)]
                optimizer.zero_grad()
                task.loss(model, data.train_x[batch], data.train_y[batch]).backward()
                adjust_gradients()
                optimizer.step()

    def is_scored(self, round_: int) -> bool:
        """Return whether the model after a round counts toward the score."""
        return round_ > self.task.num_rounds - self.task.evaluated_rounds

    @torch.no_grad()
    def score(self, model: nn.Module) -> float:
        """Return a model's score on the test set."""
        return self.task.score(model.eval(), self.data.test_x, self.data.test_y)
