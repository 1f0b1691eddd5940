"""Shows what compression does to an unchanged Flower app: ``fl-lowrank compare``.

Scripts and notebooks call `compare_app`, which returns a `Comparison`.
"""

import sys
from importlib import import_module
from typing import TYPE_CHECKING

from fl_lowrank.runtime.lazy_names import build_dir, import_on_use

if __name__ == "compare":  # the folder's name in a clone means the same package
    sys.modules[__name__] = import_module("fl_lowrank.compare")

#: This package imports their inner modules, which could deadlock with another thread's
#: first import of the package.
_IMPORTED_FIRST = (
    "fl_lowrank.clients",
    "fl_lowrank.strategies",
    "fl_lowrank.tools.fitting",
    "fl_lowrank.tools.testing",
)

if TYPE_CHECKING:
    from .api import compare_app
    from .comparison import Comparison
    from .judging.effect import Effect
    from .judging.verdict import Verdict
    from .record import AppError, RunRecord
else:
    _import_name = import_on_use(
        __name__,
        {
            "AppError": ".record:AppError",
            "Comparison": ".comparison:Comparison",
            "Effect": ".judging.effect:Effect",
            "RunRecord": ".record:RunRecord",
            "Verdict": ".judging.verdict:Verdict",
            "compare_app": ".api:compare_app",
        },
    )
    __dir__ = build_dir(__name__)

    def __getattr__(name: str) -> object:
        if name in __all__:
            for package in _IMPORTED_FIRST:
                import_module(package)
        return _import_name(name)


__all__ = ["AppError", "Comparison", "Effect", "RunRecord", "Verdict", "compare_app"]
