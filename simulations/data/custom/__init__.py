"""The user's own data: a table, an NPZ file, or a function that returns datasets."""

from .dataset import CustomDataset
from .labels import Classes
from .load import load_custom_dataset, share_datasets
from .raw import LOADING_ADVICE, LOCAL_TABLE_ERROR, Role
from .samples import CONVERTED, FORMS, UNCHANGED, name_dtype

__all__ = [
    "CONVERTED",
    "FORMS",
    "LOADING_ADVICE",
    "LOCAL_TABLE_ERROR",
    "UNCHANGED",
    "Classes",
    "CustomDataset",
    "Role",
    "load_custom_dataset",
    "name_dtype",
    "share_datasets",
]
