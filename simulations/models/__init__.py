"""The registry of models, and a function that builds them."""

from .table import MODELS, build_model, is_builtin

__all__ = ["MODELS", "build_model", "is_builtin"]
