"""Fit one parameter of a compressor, so that its messages have a given size."""

from .fit import Fit, fit_size

__all__ = ["Fit", "fit_size"]
