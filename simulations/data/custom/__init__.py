"""The user's own data: an NPZ file, or a function that returns PyTorch datasets."""

from __future__ import annotations

from .dataset import CustomDataset
from .labels import Classes
from .load import load_custom_dataset, share_datasets
from .raw import LOADING_ADVICE, Role
from .samples import CONVERTED, FORMS, UNCHANGED, name_dtype

__all__ = [
    "CONVERTED",
    "FORMS",
    "LOADING_ADVICE",
    "UNCHANGED",
    "Classes",
    "CustomDataset",
    "Role",
    "load_custom_dataset",
    "name_dtype",
    "share_datasets",
]
