"""Keeps the noise of Flower's privacy wrappers from weakening with a smaller sample."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from .traits import list_aggregators


def _list_noisy_layers(strategy: object) -> list[Any]:
    """Return the layers that scale their noise to a number of clients."""
    layers = [] if strategy is None else list_aggregators(strategy)
    return [
        layer
        for layer in layers
        if isinstance(getattr(layer, "num_sampled_clients", None), int)
        and getattr(layer, "noise_multiplier", None)
    ]


def _can_rescale(layer: object) -> bool:
    """Return whether a layer is a wrapper of either API that has no accountant."""
    is_flowers = any(
        cls.__module__.startswith("flwr.")
        and cls.__name__.startswith("DifferentialPrivacy")
        for cls in type(layer).__mro__
    )
    return is_flowers and getattr(layer, "accountant", None) is None


def count_noise_clients(strategy: object, *, rescales: bool) -> int:
    """Return the sample that a strategy's noise needs; 0 for any.

    ``rescales`` says whether the caller aggregates under `calibrate_dp_noise`.
    """
    layers = _list_noisy_layers(strategy)
    fixed = [layer for layer in layers if not (rescales and _can_rescale(layer))]
    return max((int(layer.num_sampled_clients) for layer in fixed), default=0)


@contextmanager
def calibrate_dp_noise(strategy: object, count: int) -> Iterator[bool]:
    """Make differential privacy wrappers calibrate their noise to ``count`` replies.

    The wrappers scale their noise to the configured number of sampled clients. If some
    replies are missing or unusable, each remaining reply has more weight, and needs
    more noise. The context's value says whether any noise is raised.
    """
    changed = [
        (layer, layer.num_sampled_clients)
        for layer in _list_noisy_layers(strategy)
        if _can_rescale(layer) and layer.num_sampled_clients > count > 0
    ]
    for layer, _ in changed:
        layer.num_sampled_clients = count
    try:
        yield bool(changed)
    finally:
        for layer, configured in changed:
            layer.num_sampled_clients = configured
