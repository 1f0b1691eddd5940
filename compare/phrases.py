"""Puts the figures of a verdict into words."""

import math
import re
from collections.abc import Collection

from .direction import is_training_metric
from .evidence import Evidence


def format_count(number: int, noun: str) -> str:
    """Return a number with its noun, as in "1 seed" or "3 seeds"."""
    return f"{number} {noun}{'' if number == 1 else 's'}"


def describe_saving(ratio: float) -> str:
    """Describe a compression ratio, as in "50x less traffic"."""
    if 0.95 < ratio < 1.05:
        return "about the same traffic"
    factor = max(ratio, 1 / ratio)
    digits = 0 if factor >= 9.95 else 1
    return f"{factor:.{digits}f}x {'less' if ratio > 1 else 'more'} traffic"


def name_metric(metric: str, metrics: Collection[str]) -> str:
    """Return a metric's name in a sentence, distinct from the other ``metrics``."""
    source, _, name = metric.partition(" ")
    if is_training_metric(metric):
        return "the training " + re.sub(r"(?i)^train(ing)?[\W_]", "", name)
    if source == "train":
        return f"the local {name}"
    if f"server {name}" in metrics and f"evaluate {name}" in metrics:
        return f"the server's {name}" if source == "server" else f"the clients' {name}"
    return name if name.lower() == "accuracy" else f"the {name}"


def describe_difference(found: Evidence, metrics: Collection[str]) -> str:
    """Begin a sentence such as "Accuracy is 0.1 points lower"."""
    if math.isnan(found.difference):
        change = "not finite"
    elif abs(found.difference) <= 1e-12 * found.scale:  # the rounding of a mean
        change = "the same"
    elif found.points_per_unit or _has_percentage(found):
        amount = format_amount(found, abs(found.difference))
        change = f"{amount} {'higher' if found.difference > 0 else 'lower'}"
    else:
        change = f"{found.value + found.difference:.3g} instead of {found.value:.3g}"
    name = name_metric(found.metric, metrics)
    return f"{name[0].upper()}{name[1:]} is {change}"


def describe_certainty(found: Evidence) -> str:
    """Continue `describe_difference` with what is known about the noise."""
    if math.isnan(found.difference):
        return ""
    if found.is_obvious:
        return ", far beyond the noise"
    if found.margin is None:
        return ""
    if found.margin <= 1e-6 * abs(found.difference):  # only rounding
        return " with every seed"
    side = "beyond" if abs(found.difference) > found.margin else "within"
    return f", {side} the noise (±{format_amount(found, found.margin)})"


def format_amount(found: Evidence, amount: float) -> str:
    """Format a change of a metric: in points, in percent, or else in its own unit."""
    if found.points_per_unit:
        return f"{_format_number(amount * found.points_per_unit)} points"
    if _has_percentage(found):
        return f"{_format_number(100 * amount / abs(found.value))}%"
    return f"{amount:.2g}"


def _has_percentage(found: Evidence) -> bool:
    """Return whether the difference is below 100% of plain Flower's value."""
    return abs(found.difference) < abs(found.value)


def _format_number(number: float) -> str:
    """Format a number with one decimal, or more if it would round to zero."""
    return f"{number:.1f}" if number >= 0.05 else f"{number:.1g}"
