"""A copy of the repository's Flower app, for ``flwr run``."""

import shutil
import tomllib
from pathlib import Path

from tests.support.sources import ROOT


def copy_app(folder: Path) -> Path:
    """Copy the app, which contains all of fl-lowrank; return `folder`.

    ``flwr run`` examines every file below an app's folder. In a clone that includes
    ``.venv`` and earlier results, which would delay each run by many seconds.
    """
    project = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))
    for pattern in ("pyproject.toml", *project["tool"]["flwr"]["app"]["fab-include"]):
        for source in ROOT.glob(pattern):
            target = folder / source.relative_to(ROOT)
            target.parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(source, target)
    return folder
