"""Download datasets with torchvision into the user's cache folder."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

from ..errors import SimulationError
from .dataset import DATA_VARIABLE


def download(name: str, what: str, **options: Any) -> tuple[Any, Path]:
    """Download a torchvision dataset unless it is cached; return it and its folder.

    `what` describes, for the error message, the files that the user can put into the
    data folder instead.
    """
    # torchvision is slow to import and only the download needs it.
    import torchvision

    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
    root = cache / "fl-lowrank"
    try:
        return getattr(torchvision.datasets, name)(
            str(root), download=True, **options
        ), root
    except Exception as error:
        # The download raises whatever the network layer raised.
        raise SimulationError(
            f"{name} could not be downloaded to {root} ({type(error).__name__}): set "
            f"{DATA_VARIABLE} to a folder that contains {what}."
        ) from error
