"""Try one batch of a dataset on a model, and explain why they do not fit."""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, replace

import torch
from flwr.app import ArrayRecord
from torch import Tensor, nn
from torch.nn import functional

from fl_lowrank.runtime.user_modules import describe_error

from ..common.devices import is_device_error, is_memory_error
from ..common.seeding import seed_generators
from ..config import Settings
from ..data import Dataset
from ..errors import SimulationError
from ..local.training import select_server_device
from ..messages.task_spec import TaskSpec
from ..models.outputs import call_model, has_one_output, returns_probability, to_logits
from ..models.state import count_bytes
from ..settings.sources import explain_errors
from .server_data import began_with_other_shapes

#: BatchNorm's error for one sample with a 1 x 1 feature map, as in a ResNet on digits.
_SINGLE_VALUE = "Expected more than 1 value per channel"


class ResourceError(SimulationError):
    """A trial lacked memory or a device, which says nothing about the samples' form."""


@dataclass(frozen=True)
class Trial:
    """A successful trial, with the logits in training mode and in evaluation mode."""

    spec: TaskSpec
    logits: tuple[Tensor, ...]
    model_bytes: int = 0

    def has_same_outputs(self, other: Trial) -> bool:
        """Return whether two trials have the same logits, except for rounding."""
        return all(
            a.shape == b.shape and torch.allclose(a, b, 1e-4, 1e-6, equal_nan=True)
            for a, b in zip(self.logits, other.logits, strict=True)
        )


def try_form(settings: Settings, data: Dataset, form: str) -> Trial:
    """Try samples in one form; raise `SimulationError` if the model fails on them.

    The trial runs on the CPU unless the model's own code uses the GPU, because a
    process keeps its GPU memory, and a wrong index makes the GPU unusable for it.
    """
    device = torch.device("cpu")
    while True:
        try:
            return _try_on_device(settings, data, form, device)
        except SimulationError as error:
            cause = _find_cause(error)
            start = f"model {settings.model}: one batch on {device.type} failed with"
            failure = f"{start} {describe_error(cause)}"
            if is_memory_error(cause):
                remedy = "Lower batch-size, or choose a smaller model"
                raise ResourceError(f"{failure}. {remedy}.") from error
            if cause is error or not is_device_error(cause, device):
                raise
            tried, device = device, select_server_device(settings.device)
            if device == tried:
                remedy = "Create the model's tensors on the device of its input"
                raise ResourceError(f"{failure}. {remedy}.") from error


def _find_cause(error: SimulationError) -> BaseException:
    """Return the exception of the model's code, or `error` if there is none."""
    cause = error.__cause__
    while isinstance(cause, SimulationError):
        cause = cause.__cause__
    return cause or error


def _try_on_device(
    settings: Settings, data: Dataset, form: str, device: torch.device
) -> Trial:
    spec = TaskSpec.of(data, form)
    model = spec.build_model(settings)
    if data.num_classes == 2 and began_with_other_shapes(settings, model):
        spec = replace(spec, keeps_one_output=False)
        model = spec.build_model(settings)
    size, outputs, modes = settings.batch_size, [], []
    # Two sizes, so that the batch axis cannot pass for another axis of that length.
    test_indices = torch.arange(size - 1 if size > 2 else size) % len(data.test_y)
    batches = {
        True: (data.train_x[:size], data.train_y[:size]),
        False: (data.test_x[test_indices], data.test_y[test_indices]),
    }
    with explain_errors("model", settings.model), seed_generators(settings.seed):
        if not any(p.requires_grad for p in model.parameters()):
            raise SimulationError("expected trainable parameters, found none.")
        model.to(device)
        for is_training, (samples, y) in batches.items():
            x = data.to_form(samples, form)
            model.train(is_training)
            with _explain_mismatch(x), torch.set_grad_enabled(is_training):
                output = call_model(model, x)
            logits = _read_logits(model, output, y, data.num_classes)
            if is_training:
                with _explain_mismatch(x):
                    functional.cross_entropy(logits, y.to(device)).backward()
            outputs.append(logits.detach().float().cpu())
            if has_one_output(output, len(x)) and returns_probability(model, x):
                modes.append(is_training)
        ArrayRecord(model.state_dict())  # Flower cannot send every state
    spec = replace(spec, probability_modes=tuple(modes))
    return Trial(spec, tuple(outputs), count_bytes(model))


@contextmanager
def _explain_mismatch(x: Tensor) -> Iterator[None]:
    try:
        yield
    except Exception as error:
        remedy = "Adapt the samples or the model, which can take input_shape"
        if _SINGLE_VALUE in str(error):
            remedy = "BatchNorm needs a batch-size of at least 2"
        elif "to have 3 channels, but got 1" in str(error):
            remedy = "Repeat the grey channel three times, or replace the first layer"
        raise SimulationError(
            f"a batch of {len(x)} samples of shape {tuple(x.shape[1:])} and dtype "
            f"{x.dtype} failed with {describe_error(error)}. {remedy}."
        ) from error


def _read_logits(
    model: nn.Module, output: object, y: Tensor, num_classes: int
) -> Tensor:
    expected = (len(y), num_classes, *y.shape[1:])
    if isinstance(output, Tensor):
        logits = to_logits(model, output, len(y))
        shape = tuple(logits.shape)
        fits_labels = len(shape) > 1 and (shape[0], *shape[2:]) == y.shape
        if fits_labels and shape[1] >= num_classes:
            return logits
        found = f"shape {tuple(output.shape)}"
    elif isinstance(output, Mapping):
        found = f"a dict with the keys {list(output)}, but without 'logits'"
    else:
        found = f"a {type(output).__name__}"
    raise SimulationError(
        f"expected an output of shape {expected} for {len(y)} samples and "
        f"{num_classes} classes, found {found}; return one tensor with a logit for "
        "each class, whose number the model can take as num_classes."
    )
