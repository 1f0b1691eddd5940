"""Snapshots of AdamW's moments, taken while training a language model."""

import copy
from collections.abc import Iterator
from dataclasses import dataclass

import torch
from torch import Tensor, nn

from ...data import TEXTS, Dataset, load_dataset
from ...data.plays import text_dataset
from ...local.training import adamw, train_locally
from ...models import MODELS, build_model
from ...settings.options import Options, option

type Tensors = dict[str, Tensor]

LEARNING_RATE, BATCH_SIZE = 4e-3, 4
#: Number of snapshots per run.
NUM_TURNS = 5
#: Numbers of hosts whose moments are added up.
HOST_COUNTS = (2, 4, 8, 16)
#: Number of steps that each host trains on its own text, after the shared run.
_HOST_STEPS = 20
_MODELS = tuple(name for name in MODELS if name.startswith("transformer"))


@dataclass(frozen=True, kw_only=True)
class MomentsSettings(Options):
    """Settings of the run whose moments are compressed."""

    dataset: str = option(
        "",
        "Text dataset. If omitted, shakespeare if the data folder has it, and "
        "otherwise dialogues.",
        choices=TEXTS,
    )
    model: str = option(_MODELS[0], "Language model.", choices=_MODELS)
    num_steps: int = option(
        500, "Number of optimizer steps.", least=NUM_TURNS, most=1_000_000_000
    )
    seed: int = option(
        0, "Seed of the initial weights and the batches.", least=0, most=2**62
    )

    def __post_init__(self) -> None:
        if not self.dataset:
            object.__setattr__(self, "dataset", text_dataset())
        super().__post_init__()


@dataclass(frozen=True)
class SampledMoments:
    """Both moments of every parameter after a number of steps."""

    first: Tensors
    second: Tensors
    steps: int


class TextTraining:
    """Trains a language model with AdamW, and takes snapshots of the moments."""

    def __init__(self, model: nn.Module, data: Dataset) -> None:
        self.model = model
        self.optimizer = adamw(model, LEARNING_RATE)
        self._data = data

    @classmethod
    def of(cls, settings: MomentsSettings) -> TextTraining:
        """Load the dataset, and build the model with the seed's initial weights."""
        data = load_dataset(settings.dataset)
        shape, num_classes = data.sample_shape, data.num_classes
        return cls(build_model(settings.model, shape, num_classes, settings.seed), data)

    def sample(
        self, settings: MomentsSettings
    ) -> tuple[list[SampledMoments], list[SampledMoments]]:
        """Train; return the snapshots of the run, and then those of the hosts."""
        steps, seed = settings.num_steps, settings.seed
        on_the_way = list(self.take_snapshots(steps, NUM_TURNS, seed))
        return on_the_way, self.moments_of_hosts(HOST_COUNTS[-1], seed)

    def take_snapshots(
        self, steps: int, times: int, seed: int
    ) -> Iterator[SampledMoments]:
        """Train the model, and yield `times` evenly spaced snapshots of the moments."""
        for part in range(times):
            train_locally(
                self.model,
                self.optimizer,
                self._data.train_x,
                self._data.train_y,
                steps=steps // times,
                batch_size=BATCH_SIZE,
                seed=seed + part,
            )
            yield _snapshot(self.model, self.optimizer)

    def moments_of_hosts(self, num_hosts: int, seed: int) -> list[SampledMoments]:
        """Train a copy of the model per host for a few steps, and return the moments.

        Each host has the text of one speaker, in order of decreasing size. The shared
        model is not changed.
        """
        owners = self._data.owners
        assert owners is not None
        largest = owners.bincount().argsort(descending=True, stable=True)
        found = []
        for owner in largest[:num_hosts]:
            own = owners == owner
            model = copy.deepcopy(self.model)
            optimizer = adamw(model, LEARNING_RATE)
            optimizer.load_state_dict(self.optimizer.state_dict())
            train_locally(
                model,
                optimizer,
                self._data.train_x[own],
                self._data.train_y[own],
                steps=_HOST_STEPS,
                batch_size=BATCH_SIZE,
                seed=seed,
            )
            found.append(_snapshot(model, optimizer))
        return found


def _snapshot(model: nn.Module, optimizer: torch.optim.Optimizer) -> SampledMoments:
    states = {name: optimizer.state[p] for name, p in model.named_parameters()}
    return SampledMoments(
        {name: state["exp_avg"].clone() for name, state in states.items()},
        {name: state["exp_avg_sq"].clone() for name, state in states.items()},
        int(next(iter(states.values()))["step"]),
    )
