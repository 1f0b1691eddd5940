"""A client's samples, with the server's classes, form and scaling."""

import functools
from logging import ERROR

import numpy as np
import torch
from flwr.app import Context
from torch import Tensor

from fl_lowrank.flower.internals import log

from .config import Settings
from .data import LOCAL, Dataset, load_unconverted, partition_dataset
from .data.custom import Classes, CustomDataset, Role
from .data.partition import Indices, count_held_out
from .errors import SimulationError
from .messages.connecting import PartitionInfo
from .messages.task_spec import TaskSpec, get_classes
from .settings.sources import is_source, make_absolute


def load_samples(
    settings: Settings, context: Context, spec: TaskSpec, *, held_out: bool
) -> tuple[Tensor, Tensor]:
    """Return a client's held-out samples or its training samples, on the CPU.

    Flower sends an exception's text to the server, so an error about the user's data,
    which may quote labels, goes only to the node's log.
    """
    place = PartitionInfo.of(context)
    is_local = settings.partition == LOCAL
    name = _name_own_dataset(settings, context) if is_local else settings.dataset
    problem = "cannot be read or partitioned"
    try:
        data, indices = _load_partition(name, settings, place)
        problem = "has samples of another shape or dtype than the server's"
        data = _adopt_scaling(data, spec)
        problem = "has a label that is unknown to the server"
        numbers = get_classes(data).match(Classes(spec.labels, spec.class_names))
    except SimulationError as error:
        if not is_source(name):
            raise
        log(ERROR, "This node's dataset %s: %s", problem, error)
    else:
        count = count_held_out(len(indices), settings.held_out)
        chosen = torch.from_numpy(indices[:count] if held_out else indices[count:])
        # Copied for each message, so that only the clients that train hold a copy.
        x = data.to_form(data.train_x[chosen], spec.form)
        return x, torch.tensor(numbers)[data.train_y[chosen]]
    advice = (
        "" if is_local else " If sites have their own files, set partition='local'."
    )
    # Outside the handler, so that no traceback includes the first error.
    raise SimulationError(
        f"the node's dataset {problem}; see the log of that node.{advice}"
    )


def has_other_data(settings: Settings, context: Context, spec: TaskSpec) -> bool:
    """Return whether a node should have the server's data, but has its own."""
    if not spec.data_hash:
        return False
    if _name_own_dataset(settings, context) != make_absolute(settings.dataset):
        return True
    data = load_unconverted(settings.dataset, settings.train_samples)
    return _hash_with_scaling(data, spec) != spec.data_hash


@functools.cache
def _hash_with_scaling(data: Dataset, spec: TaskSpec) -> str:
    return _adopt_scaling(data, spec).compute_hash()


def _name_own_dataset(settings: Settings, context: Context) -> str:
    return make_absolute(str(context.node_config.get("dataset", settings.dataset)))


def _load_partition(
    name: str, settings: Settings, place: PartitionInfo
) -> tuple[Dataset, Indices]:
    """Return a dataset, and the indices of the client's samples in random order."""
    if settings.partition != LOCAL:
        parts = partition_dataset(settings.partitioning, place.num_partitions)
        return load_unconverted(name, settings.train_samples), parts[place.partition]
    data = load_unconverted(name, settings.train_samples, Role.SITE)
    if settings.held_out and len(data.train_y) < 2:
        raise SimulationError(
            "expected at least two samples, since one is held out, found one."
        )
    rng = np.random.default_rng((settings.seed, place.partition))
    return data, rng.permutation(len(data.train_y))


def _adopt_scaling(data: Dataset, spec: TaskSpec) -> Dataset:
    """Check that samples are like the server's, and give them the server's scaling."""
    own = TaskSpec.of(data, spec.form)
    has_other_range = own.is_uint8 != spec.is_uint8 and own.is_scaled != spec.is_scaled
    if (own.shape, own.dtype) != (spec.shape, spec.dtype) or has_other_range:
        expected, found = (
            f"{'uint8' if x.is_uint8 else x.dtype} of shape {x.shape}"
            for x in (spec, own)
        )
        raise SimulationError(
            f"expected {expected}, found {found}; prepare the samples in the same way "
            "on all machines."
        )
    if not isinstance(data, CustomDataset):
        return data
    return data.with_scaling(is_scaled=spec.is_scaled)
