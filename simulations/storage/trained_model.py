"""Describe a run's model in config.json, and load that model without the dataset."""

import os
from dataclasses import asdict
from pathlib import Path
from typing import Any

import torch
from torch import nn

from fl_lowrank.runtime.user_modules import describe_error

from ..data import Dataset
from ..data.custom import CustomDataset
from ..errors import SimulationError
from ..messages.task_spec import TaskSpec
from ..models import build_model
from ..settings.environment import set_variable
from ..settings.sources import START_FOLDER_VARIABLE
from .results import MODEL_FILE, TASK, RunFolder


def describe_task(spec: TaskSpec, data: Dataset) -> dict[str, Any]:
    """Return what is needed to build a run's model, and to apply it to raw samples."""
    task = {
        "class_names": spec.class_names or data.class_names or spec.labels,
        "input_shape": spec.shape,
        "input_dtype": spec.dtype,
        "conversion": asdict(data.describe_preparation(spec.form)),
        "returns_probability": False in spec.probability_modes,
        "keeps_one_output": spec.keeps_one_output,
        "start_folder": os.environ.get(START_FOLDER_VARIABLE, ""),
    }
    if isinstance(data, CustomDataset) and data.columns:
        return task | {"columns": data.columns}
    return task


def load_model(folder: str | os.PathLike[str]) -> nn.Module:
    """Return the trained model of a single run, on the CPU and in evaluation mode.

    No dataset is needed. For your own model, this function **imports and runs the
    source that the folder names**, so load only folders that you trust. The entry
    ``task`` of the folder's ``config.json`` has the class names, the input shape and
    the conversion of raw samples, and for a table the encoding of its ``columns``.

    Parameters
    ----------
    folder : str or Path
        The result folder of ``fl-lowrank simulate``, such as ``runs/NAME``.

    Raises
    ------
    SimulationError
        If the folder lacks the model or its description, or if the model's source is
        missing or no longer fits the weights.
    """
    path = Path(folder).expanduser() / MODEL_FILE
    if not path.is_file():
        raise SimulationError(
            f"expected {MODEL_FILE} in {folder}, found none; only a complete, single "
            "run saves its model, so select one row with --only, and one seed."
        )
    config = RunFolder(path.parent).read("config.json") or {}
    if TASK not in config:
        raise SimulationError(
            f"expected the model's description in config.json of {folder}, found none, "
            "as before release 0.17; build the model yourself, and pass "
            f"torch.load({str(path)!r}) to its load_state_dict."
        )
    task, name = config[TASK], config["run_config"]["model"]
    with set_variable(START_FOLDER_VARIABLE, task["start_folder"]):
        model = build_model(
            name,
            tuple(task["input_shape"]),
            len(task["class_names"]),
            config["run_config"]["seed"],
            getattr(torch, task["input_dtype"]),
            keeps_one_output=task["keeps_one_output"],
        )
    try:
        model.load_state_dict(torch.load(path, weights_only=True))
    except Exception as error:  # a damaged file raises many kinds
        raise SimulationError(
            f"expected the weights of {name} in {path}, found {describe_error(error)}; "
            "restore the file and the model's code as they were in the run."
        ) from error
    return model.eval()
