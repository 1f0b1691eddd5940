"""Download datasets with torchvision into the user's cache folder."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

from ..errors import SimulationError
from .dataset import DATA_VARIABLE


def cache_folder() -> Path:
    """Return the folder into which torchvision downloads the datasets."""
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
    return cache / "fl-lowrank"


def download(name: str, what: str, **options: Any) -> Any:
    """Download a torchvision dataset into `cache_folder`, and return the dataset.

    Importing torchvision takes seconds in each process, so look for the files first.
    `what` describes, for the error message, the files that the user can put into the
    data folder instead.
    """
    import torchvision

    root = cache_folder()
    try:
        return getattr(torchvision.datasets, name)(str(root), download=True, **options)
    except Exception as error:
        # The download raises whatever the network layer raised.
        reason = " ".join(f"{type(error).__name__}: {error}".split()).rstrip(":")
        raise SimulationError(
            f"{name} could not be downloaded to {root} ({reason}): set "
            f"{DATA_VARIABLE} to a folder that contains {what}."
        ) from error
