"""What the server decides about the user's data and model, and tells the nodes.

A node's file may lack a class or have only dark pixels, so a node cannot derive the
numbers of the classes or the scaling from its own data.
"""

from dataclasses import dataclass, fields
from typing import Any

import torch
from flwr.app import ConfigRecord
from torch import nn

from ..config import Settings
from ..data import Dataset
from ..data.custom import FORMS, Classes, CustomDataset, name_dtype
from ..errors import SimulationError
from ..models import build_model
from ..models.outputs import mark_probabilities


@dataclass(frozen=True)
class TaskSpec:
    """All that a node needs to prepare its samples and build the model.

    Attributes
    ----------
    form : str
        The form of the samples: unchanged or converted.
    shape, dtype
        The shape of one sample in that form, and the name of its dtype.
    is_uint8, is_scaled : bool
        Whether the samples were read as uint8, and the conversion divides them by 255.
    labels, class_names : tuple of str
        The classes in the order of the model's outputs, as in `Classes`.
    probability_modes : tuple of bool
        The values of ``model.training`` for which the output is one probability.
    data_hash : str
        The hash of the server's data; empty unless nodes should have the same data.
    keeps_one_output : bool
        See `build_model`. False for a run that began before release 0.17.
    """

    form: str
    shape: tuple[int, ...]
    dtype: str
    is_uint8: bool
    is_scaled: bool
    labels: tuple[str, ...]
    class_names: tuple[str, ...]
    probability_modes: tuple[bool, ...] = ()
    data_hash: str = ""
    keeps_one_output: bool = True

    @classmethod
    def of(cls, data: Dataset, form: str) -> TaskSpec:
        """Describe a dataset in one form."""
        x, classes = data.to_form(data.train_x[:1], form), get_classes(data)
        return cls(
            form=form,
            shape=tuple(x.shape[1:]),
            dtype=name_dtype(x),
            is_uint8=data.train_x.dtype == torch.uint8,
            is_scaled=isinstance(data, CustomDataset) and data.conversion.is_scaled,
            labels=classes.labels,
            class_names=classes.names,
        )

    @classmethod
    def from_record(cls, record: ConfigRecord) -> TaskSpec:
        """Read the result of `to_record`, or raise `SimulationError`."""
        values: dict[str, Any] = {}
        for field in fields(cls):
            value = record.get(field.name, [])
            values[field.name] = tuple(value) if isinstance(value, list) else value
        spec = cls(**values)
        if not (
            spec.form in FORMS
            and isinstance(vars(torch).get(spec.dtype), torch.dtype)
            and _is_tuple_of(int, spec.shape)
            and _is_tuple_of(str, spec.labels)
            and _is_tuple_of(str, spec.class_names)
            and _is_tuple_of(bool, spec.probability_modes)
            and _is_tuple_of(bool, (spec.is_uint8, spec.is_scaled))
            and isinstance(spec.keeps_one_output, bool)
            and len(spec.class_names) in (0, len(spec.labels))
        ):
            raise SimulationError(
                "expected the classes and the form of the server's data, found an "
                "invalid record; install one release of fl-lowrank on all machines."
            )
        return spec

    def to_record(self) -> ConfigRecord:
        """Return the record for a message; Flower cannot count empty lists' bytes."""
        record = ConfigRecord()
        for name, value in vars(self).items():
            if value != ():
                record[name] = list(value) if isinstance(value, tuple) else value
        return record

    def build_model(self, settings: Settings) -> nn.Module:
        """Build the initial model, on the CPU."""
        num_classes, dtype = len(self.labels), getattr(torch, self.dtype)
        model = build_model(
            settings.model,
            self.shape,
            num_classes,
            settings.seed,
            dtype,
            keeps_one_output=self.keeps_one_output,
        )
        mark_probabilities(model, self.probability_modes)
        return model


def get_classes(data: Dataset) -> Classes:
    """Return the classes of a custom or built-in dataset."""
    if isinstance(data, CustomDataset):
        return data.classes
    return Classes(tuple(map(str, range(data.num_classes))))


def _is_tuple_of(kind: type, value: object) -> bool:
    return isinstance(value, tuple) and all(isinstance(x, kind) for x in value)
