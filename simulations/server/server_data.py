"""The server's dataset, prepared as when a resumed run began."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import torch

from fl_lowrank.defaults import AUTO
from fl_lowrank.strategies.checkpoint.files import read_checkpoint
from fl_lowrank.strategies.checkpoint.progress import TrainingProgress

from ..config import Settings
from ..data import LOCAL, Dataset, hash_dataset, load_unconverted
from ..data.custom import CONVERTED, CustomDataset, Role
from ..settings.sources import is_source
from ..storage.results import FORM, RunFolder, stored_settings


def load_server_data(settings: Settings) -> Dataset:
    """Load the dataset that defines a run's classes, scaling and test set."""
    role = Role.SERVER if settings.partition == LOCAL else Role.PARTITIONED
    data = load_unconverted(settings.dataset, settings.train_samples, role)
    if isinstance(data, CustomDataset) and not data.conversion.is_scaled:
        # Release 0.15 also divided images of only 0 and 1.
        has_images = data.train_x.dtype == torch.uint8 and data.train_x.ndim > 2
        if has_images and _predates_forms(Path(settings.checkpoint)):
            return data.with_scaling(is_scaled=True)
    return data


def hash_server_data(settings: Settings) -> str:
    """Return the hash of the data that config.json stores."""
    if settings.partition == LOCAL or Path(settings.checkpoint).is_file():
        return load_server_data(settings).compute_hash()
    return hash_dataset(settings.dataset, settings.train_samples)  # which is cached


def with_original_form(settings: Settings, folder: RunFolder) -> Settings:
    """Give a run with a checkpoint the form of the samples with which it began."""
    checkpoint = Path(settings.checkpoint)
    if (
        settings.samples == AUTO
        and is_source(settings.dataset)
        and checkpoint.is_file()
    ):
        if config := folder.read("config.json"):
            return replace(settings, samples=stored_settings(config)[FORM])
        if _predates_forms(checkpoint):
            return replace(settings, samples=CONVERTED)
    return settings


def _predates_forms(checkpoint: Path) -> bool:
    """Return whether a checkpoint exists, and its run began before release 0.16.

    That release added balanced accuracy, and a checkpoint keeps round 0's metrics.
    """
    if not checkpoint.is_file():
        return False
    state = read_checkpoint("Compressed", checkpoint, "book")
    result = TrainingProgress.from_state_dict(state["progress"]).result
    first = result.evaluate_metrics_serverapp.get(0)
    return first is not None and "balanced_accuracy" not in first
