"""The user's own data: an NPZ file, or a function that returns PyTorch datasets."""

from __future__ import annotations

from .load import load_custom_dataset, share_datasets

__all__ = ["load_custom_dataset", "share_datasets"]
