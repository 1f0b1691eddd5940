"""Puts the figures of a verdict into words."""

import math
import re
from collections.abc import Collection

from .direction import is_training_metric
from .evidence import Evidence

CONSTANT_MODEL = "the global model never changes with plain Flower"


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
    """Return a clause such as "accuracy is 0.1 points lower"."""
    name, unit = name_metric(found.metric, metrics), found.unit
    if math.isnan(found.difference):
        return f"{name} is not finite"
    if found.is_negligible(found.difference) and not found.matters:
        if found.has_improved:
            return f"{name} is the same"
        return f"{name} ends at {unit.format_value(found.value)} in both runs"
    if not unit.suffix and abs(found.difference) >= abs(found.value):
        new = found.value + found.difference
        return f"{name} is {new:.3g} instead of {found.value:.3g}"
    side = "higher" if found.difference > 0 else "lower"
    return f"{name} is {unit.format_amount(abs(found.difference))} {side}"


def describe_certainty(found: Evidence) -> str:
    """Continue `describe_difference` with what is known about the noise."""
    if math.isnan(found.difference):
        return ""
    if found.is_obvious:
        return ", far beyond the noise"
    if found.margin is None:
        return ""
    if found.margin <= 1e-6 * abs(found.difference) or found.is_negligible(
        found.margin
    ):
        return " with every seed"
    side = "beyond" if abs(found.difference) > found.margin else "within"
    return f", {side} the noise (±{found.unit.format_amount(found.margin)})"
