"""Build the clients' data and models, on the run's device and in its dtype."""

import numpy as np
import torch
from torch import Tensor

from ..common.devices import DEVICES
from ..data import Dataset, load_dataset
from ..errors import SimulationError
from ..local.augmentation import augment_batch, check_augmentation
from ..local.training import evaluate, select_device
from ..models import build_model
from .client_models import ClientModels
from .graphs import read_graph
from .rates import learning_rate
from .samples import Batches, assign_samples, steps_in_epoch
from .settings import DecentralisedSettings


class ClientSamples:
    """The samples of all clients, and the batch and learning rate of each step.

    Attributes
    ----------
    data : Dataset
        The complete dataset.
    periods : list[int]
        Each client's training period: the number of steps between two of its batches.
    shares : list[Tensor]
        Indices of the training samples that each client has.
    steps_per_epoch : int
        Number of steps in which the clients together make one pass over the data.
    """

    def __init__(
        self, settings: DecentralisedSettings, data: Dataset | None = None
    ) -> None:
        loaded = data or load_dataset(settings.dataset, settings.train_samples)
        check_augmentation(settings.augment, loaded.sample_shape)
        self.data = to_run_device(loaded, settings)
        num_clients = read_graph(settings.topology).num_nodes
        self.periods = settings.periods_to_train(num_clients)
        self.shares = assign_samples(
            len(self.data.train_y), self.periods, settings.seed
        )
        self.batches = Batches(self.shares, settings.batch_size, settings.seed)
        self.steps_per_epoch = steps_in_epoch(
            self.shares, self.periods, settings.batch_size
        )
        self._settings = settings

    def batch(self, client: int, number: int) -> tuple[Tensor, Tensor]:
        """Return the samples and labels of a client's batch `number`, from 0."""
        index = self.batches.draw(client, number).to(self.data.train_y.device)
        rng = np.random.default_rng((self._settings.seed, client, number))
        x = augment_batch(self.data.train_x[index], self._settings.augment, rng)
        return x, self.data.train_y[index]

    def lr(self, step: int) -> float:
        """Return the learning rate of a step, counted from 0."""
        clients = len(self.shares)
        return learning_rate(self._settings, step, self.steps_per_epoch, clients)

    def evaluate(
        self, models: ClientModels, parameters: Tensor, statistics: Tensor, own: Tensor
    ) -> tuple[float, float]:
        """Return a model's loss and accuracy on the test set.

        With ``statistics="recomputed"``, the BatchNorm running statistics are first
        recomputed from the training samples whose indices are in `own`.
        """
        if self._settings.statistics == "recomputed" and len(statistics):
            x = self.data.train_x[own.to(self.data.train_x.device)]
            statistics = models.recomputed(parameters, x)
        model = models.load(parameters, statistics)
        return evaluate(model, self.data.test_x, self.data.test_y)


def build_clients(
    settings: DecentralisedSettings, num_clients: int, data: Dataset
) -> ClientModels:
    """Create the clients' models, all with the initial weights of the run's seed."""
    model = build_model(
        settings.model, data.sample_shape, data.num_classes, settings.seed
    )
    double = settings.precision == "float64"
    return ClientModels(
        model.to(data.train_x.device, data.train_x.dtype),
        num_clients,
        momentum=settings.momentum,
        weight_decay=settings.weight_decay,
        precision="float32" if double else settings.precision,
    )


def to_run_device(data: Dataset, settings: DecentralisedSettings) -> Dataset:
    """Move a dataset to the run's device, and convert it to the run's dtype."""
    name = settings.device
    if name in DEVICES:
        name = select_device(name).type
    try:
        device = torch.empty(0, device=name).device
    except (RuntimeError, AssertionError) as error:
        raise SimulationError(f"--device {name!r}: {error}") from error
    dtype = torch.float64 if settings.precision == "float64" else torch.float32
    return Dataset(
        data.train_x.to(device, dtype),
        data.train_y.to(device),
        data.test_x.to(device, dtype),
        data.test_y.to(device),
        data.num_classes,
    )
