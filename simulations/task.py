"""The settings that federated and decentralised training share."""

import dataclasses

from .data import DATASETS
from .models import MODELS
from .settings.options import Options, option


@dataclasses.dataclass(frozen=True, kw_only=True)
class TaskSettings(Options):
    """The dataset and the model."""

    dataset: str = option("digits", "Dataset.", choices=DATASETS)
    model: str = option("digits-cnn", "Model that clients train.", choices=MODELS)
    train_samples: int = option(
        0,
        "Size of a fixed subset of the training samples to use; 0 uses all.",
        least=0,
        most=1_000_000_000,
    )
