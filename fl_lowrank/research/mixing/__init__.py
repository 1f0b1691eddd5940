"""Mixing weights for gossip averaging on a graph, and the averaging step itself."""

from typing import TYPE_CHECKING

from ...runtime.lazy_names import build_dir, import_on_use

__all__ = ["RULES", "Mixing", "best_constant", "fastest", "max_degree", "metropolis"]

if TYPE_CHECKING:
    from .weights import RULES, Mixing, best_constant, fastest, max_degree, metropolis
else:
    __getattr__ = import_on_use(__name__, {x: f".weights:{x}" for x in __all__})
    __dir__ = build_dir(__name__)
