"""The server's dataset, prepared as when a resumed run began."""

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
from torch import nn

from fl_lowrank.defaults import AUTO
from fl_lowrank.strategies.checkpoint.files import read_checkpoint
from fl_lowrank.strategies.checkpoint.progress import TrainingProgress

from ..config import Settings
from ..data import LOCAL, Dataset, hash_dataset, load_unconverted
from ..data.custom import CONVERTED, CustomDataset, Role
from ..settings.sources import is_source
from ..storage.results import FORM, RunFolder, read_configs, stored_settings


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


def began_with_other_shapes(settings: Settings, model: nn.Module) -> bool:
    """Return whether a run's checkpoint or comparison has this model in other shapes.

    Before release 0.17, two classes replaced a default of ``num_classes=1``.
    """
    stored: list[dict[str, list[int]]] = []
    if Path(settings.checkpoint).is_file():
        state = read_checkpoint("Compressed", Path(settings.checkpoint), "book")
        stored = [{k: list(x.shape) for k, x in state["progress"]["arrays"].items()}]
    elif root := RunFolder(Path(settings.out)).find_comparison():
        configs = read_configs(root).values()
        stored = [
            x["arrays"] for x in configs if "arrays" in x and has_task(x, settings)
        ]
    state = model.state_dict()
    return any(
        name in state and list(state[name].shape) != shape
        for shapes in stored
        for name, shape in shapes.items()
    )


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


def has_task(config: Mapping[str, Any], settings: Settings) -> bool:
    """Return whether a config.json has the dataset and the model of a run."""
    stored = config["run_config"]
    task = stored.get("dataset"), stored.get("model")
    return task == (settings.dataset, settings.model)
