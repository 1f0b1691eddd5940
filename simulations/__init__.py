"""A Flower app for experiments with the library: data, models and commands."""

import os
import sys
from importlib import import_module
from importlib.util import find_spec
from typing import TYPE_CHECKING

from fl_lowrank.runtime.extras import format_install_command
from fl_lowrank.runtime.lazy_names import build_dir, import_on_use

if TYPE_CHECKING:
    from .report.rows import load_results
    from .storage.trained_model import load_model
else:
    __getattr__ = import_on_use(
        __name__,
        {
            "load_model": ".storage.trained_model:load_model",
            "load_results": ".report.rows:load_results",
        },
    )

__all__ = ["load_model", "load_results"]
__dir__ = build_dir(__name__)

if __name__ == "simulations":  # the folder's name in a clone means the same package
    sys.modules[__name__] = import_module("fl_lowrank.simulations")

# A notebook passes its plotting backend on to the commands that it starts. In another
# environment that backend is missing, and importing matplotlib fails.
if "ipykernel" not in sys.modules:
    os.environ.pop("MPLBACKEND", None)

#: Import names of the packages that the extra ``simulations`` installs.
PACKAGES = (
    *("datasets", "flwr_datasets", "joblib", "matplotlib", "networkx", "PIL"),
    *("pandas", "psutil", "rich", "sklearn", "torchvision"),
    *("charset_normalizer", "pooch"),
)


def require_packages() -> None:
    """Raise `ImportError` if a package of the ``simulations`` extra is missing.

    The check does not run on import, because ``flwr run`` imports this package before
    Flower installs the dependencies.
    """
    missing = [name for name in PACKAGES if find_spec(name) is None]
    if missing:
        msg = (
            f"simulations needs {', '.join(missing)}: run "
            f"{format_install_command('simulations')}"
        )
        raise ImportError(msg)
    # `python -m` prefers the files of the user's folder to installed packages.
    for spec in filter(None, map(find_spec, PACKAGES)):
        if spec.origin and spec.submodule_search_locations is None:
            msg = (
                f"simulations needs the package {spec.name}, but {spec.origin} hides "
                "it: rename that file"
            )
            raise ImportError(msg)
