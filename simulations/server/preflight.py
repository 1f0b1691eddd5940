"""Check before a run that the user's data and model fit, and choose their form."""

from collections.abc import Iterator
from dataclasses import dataclass, replace

from fl_lowrank.defaults import AUTO

from ..config import Settings
from ..data import Dataset
from ..data.custom import CONVERTED, UNCHANGED, CustomDataset
from ..errors import SimulationError
from ..local.augmentation import check_augmentation
from ..messages.task_spec import TaskSpec
from ..models.state import count_bytes
from ..settings.sources import is_source
from .server_data import load_server_data
from .trial import ResourceError, Trial, try_form


@dataclass(frozen=True)
class Decision:
    """The spec of a run, its model's logits and size, and warnings about its data."""

    spec: TaskSpec
    num_logits: int
    warnings: tuple[str, ...] = ()
    model_bytes: int = 0


def check_task(settings: Settings, decision: Decision) -> Iterator[str]:
    """Check the augmentation, and yield the lines for the log about a custom task."""
    spec, num_classes = decision.spec, len(decision.spec.labels)
    check_augmentation(settings.augment, spec.shape)
    if is_source(settings.dataset):
        data = load_server_data(replace(settings, train_samples=0))
        assert isinstance(data, CustomDataset)
        line = f"Dataset {settings.dataset}: {data.describe(spec.form)}"
        if 0 < settings.train_samples <= len(data.train_y):
            line += f"; train-samples selects {settings.train_samples:,} of them"
        yield f"{line}."
    if decision.num_logits > num_classes:
        yield (
            f"Model {settings.model} has {decision.num_logits} outputs, but the data "
            f"have only {num_classes} classes; it can take their number as num_classes."
        )
    if spec.probability_modes:
        yield (
            f"Model {settings.model} has one output between 0 and 1, which is read as "
            f"the probability of the class {(spec.class_names or spec.labels)[1]!r}."
        )


def decide_task(settings: Settings) -> Decision:
    """Load the data, try one batch of a custom task, and choose the samples' form.

    Raises `SimulationError` if the data cannot be read, or the model does not fit them.
    """
    data = load_server_data(settings)
    form = CONVERTED if settings.samples == AUTO else settings.samples
    if not is_source(settings.dataset) and not is_source(settings.model):
        spec = TaskSpec.of(data, form)
        size = count_bytes(spec.build_model(settings))
        return Decision(spec, data.num_classes, model_bytes=size)
    warning = ""
    if not isinstance(data, CustomDataset) or not is_source(settings.model):
        trial = try_form(settings, data, form)
    elif settings.samples == AUTO and data.conversion.has_tensors:
        trial, warning = _try_both_forms(settings, data)
    else:
        trial = _try_or_advise(settings, data, form)
    about_data = data.warnings if isinstance(data, CustomDataset) else ()
    warnings = tuple(filter(None, (*about_data, warning)))
    return Decision(trial.spec, trial.logits[-1].shape[1], warnings, trial.model_bytes)


def _try_both_forms(settings: Settings, data: CustomDataset) -> tuple[Trial, str]:
    """Return the first trial that passes, and a warning if the choice matters."""
    list_changes = data.conversion.list_changes
    changes = list_changes(data.train_x) or list_changes(data.test_x)
    try:
        unchanged = try_form(settings, data, UNCHANGED)
    except SimulationError as error:
        if isinstance(error, ResourceError) or not changes:
            raise
        return _try_converted(settings, data, error), ""
    converted = _try_quietly(settings, data, CONVERTED) if changes else None
    if converted is None or converted.has_same_outputs(unchanged):
        return unchanged, ""
    return unchanged, (
        f"Model {settings.model} gets the samples unchanged, but also accepts them "
        f"converted ({', '.join(changes)}), with different outputs. If the model "
        "expects that conversion, as in release 0.15, pass --samples converted. "
        "--samples unchanged removes this warning."
    )


def _try_converted(settings: Settings, data: Dataset, first: SimulationError) -> Trial:
    """Try the converted samples after the unchanged ones have failed with `first`."""
    try:
        return try_form(settings, data, CONVERTED)
    except SimulationError as second:
        if str(first) == str(second):
            raise
        prefix = f"model {settings.model}: "
        raise SimulationError(
            f"{prefix}both forms of the samples failed. With unchanged samples, "
            f"{str(first).removeprefix(prefix)} With converted samples, "
            f"{str(second).removeprefix(prefix)}"
        ) from second


def _try_or_advise(settings: Settings, data: Dataset, form: str) -> Trial:
    """Try one form; an error names the other form if the model accepts that one."""
    try:
        return try_form(settings, data, form)
    except SimulationError as error:
        other = UNCHANGED if form == CONVERTED else CONVERTED
        if isinstance(error, ResourceError) or not _try_quietly(settings, data, other):
            raise
        raise SimulationError(
            f"{error} Or pass --samples {other}, a form that the model accepts."
        ) from error


def _try_quietly(settings: Settings, data: Dataset, form: str) -> Trial | None:
    try:
        return try_form(settings, data, form)
    except SimulationError:
        return None
