"""Check before a run that the user's own dataset and model fit together."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import torch
from flwr.app import ArrayRecord
from torch import Tensor, nn
from torch.nn import functional

from .config import Settings
from .data import Dataset, load_dataset
from .errors import SimulationError
from .models import build_model
from .seeding import seed_generators
from .sources import describe_error, explain_errors, is_source
from .training import SINGLE_VALUE, compute_logits


def check_task(settings: Settings) -> Iterator[str]:
    """Load the data, and try one batch of a custom task; yield lines for the log.

    Raises `SimulationError` if the data cannot be read, or the model does not fit them.
    """
    data = load_dataset(settings.dataset, settings.train_samples)
    if is_source(settings.dataset):
        line = f"Dataset {settings.dataset}: {data.description}"
        if settings.train_samples == len(data.train_y):
            line += f"; train-samples selects {settings.train_samples:,} of them"
        yield f"{line}."
    elif not is_source(settings.model):
        return
    model = build_model(
        settings.model, data.sample_shape, data.num_classes, settings.seed
    )
    with explain_errors("model", settings.model), seed_generators(settings.seed):
        num_outputs = _try_batch(model, data, settings.batch_size)
        ArrayRecord(model.state_dict())  # Flower cannot send every state
    if num_outputs > data.num_classes:
        yield (
            f"Model {settings.model} has {num_outputs} outputs, but the data have only "
            f"{data.num_classes} classes; it can take their number as num_classes."
        )


def _try_batch(model: nn.Module, data: Dataset, batch_size: int) -> int:
    """Differentiate and evaluate one batch; return the model's number of outputs."""
    if not any(p.requires_grad for p in model.parameters()):
        raise SimulationError("expected trainable parameters, found none.")
    x, y = data.train_x[:batch_size], data.train_y[:batch_size]
    for is_training in (True, False):
        model.train(is_training)
        with _explain_mismatch(x), torch.set_grad_enabled(is_training):
            logits = compute_logits(model, x)
        _check_logits(logits, y, data.num_classes)
        if is_training:
            with _explain_mismatch(x):
                functional.cross_entropy(logits, y).backward()
    return logits.shape[1]


@contextmanager
def _explain_mismatch(x: Tensor) -> Iterator[None]:
    try:
        yield
    except Exception as error:
        remedy = "Adapt the samples or the model, which can take input_shape"
        if SINGLE_VALUE in str(error):
            remedy = "BatchNorm needs a batch-size of at least 2"
        elif "to have 3 channels, but got 1" in str(error):
            remedy = "Repeat the grey channel three times, or replace the first layer"
        raise SimulationError(
            f"a batch of {len(x)} samples of shape {tuple(x.shape[1:])} and dtype "
            f"{x.dtype} failed with {describe_error(error)}. {remedy}."
        ) from error


def _check_logits(logits: object, y: Tensor, num_classes: int) -> None:
    expected = (len(y), num_classes, *y.shape[1:])
    if isinstance(logits, Tensor):
        shape = tuple(logits.shape)
        fits_labels = len(shape) > 1 and (shape[0], *shape[2:]) == y.shape
        if fits_labels and shape[1] >= num_classes:
            return
        found = f"shape {shape}"
    else:
        found = f"a {type(logits).__name__}"
    raise SimulationError(
        f"expected an output of shape {expected} for {len(y)} samples and "
        f"{num_classes} classes, found {found}; return one tensor with a logit for "
        "each class, whose number the model can take as num_classes."
    )
