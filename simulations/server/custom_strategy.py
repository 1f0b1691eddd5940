"""Build the user's own strategy."""

import inspect
from annotationlib import Format
from collections.abc import Mapping
from typing import Any

from flwr.serverapp.strategy import Strategy

from fl_lowrank.flower.internals import is_deployed
from fl_lowrank.strategies.inner.traits import (
    CLIPPED_BY_CLIENTS,
    may_aggregate_with,
    overrides_start,
)

from ..common.seeding import randomize_generators
from ..config import Settings
from ..errors import SimulationError
from ..settings.sources import open_source


def build_custom_strategy(settings: Settings, sampling: Mapping[str, Any]) -> Strategy:
    """Call the named class or function with the sampling arguments that it accepts."""
    with open_source("strategy", settings.strategy, settings.seed) as build:
        if is_deployed():  # the strategy may draw the seed of its noise now
            randomize_generators()
        _reject_legacy(build)
        signature = inspect.signature(build, annotation_format=Format.FORWARDREF)
        parameters = signature.parameters
        if not any(p.kind is p.VAR_KEYWORD for p in parameters.values()):
            sampling = {k: value for k, value in sampling.items() if k in parameters}
        try:
            strategy = build(**sampling)
        except TypeError as error:
            raise SimulationError(
                f"{error}; expected a strategy of the Message API that needs only "
                "FedAvg's sampling arguments, or a function that supplies the others."
            ) from error
        _reject_legacy(strategy)
        if not isinstance(strategy, Strategy):
            raise SimulationError(
                "expected a flwr.serverapp.strategy.Strategy as result, found "
                f"{type(strategy).__name__}."
            )
        if may_aggregate_with(strategy, CLIPPED_BY_CLIENTS):
            raise SimulationError(
                "the strategy relies on client-side clipping, but this app's clients "
                "do not clip; use Flower's server-side clipping, such as "
                "DifferentialPrivacyServerSideFixedClipping."
            )
        for name in "fraction_train", "fraction_evaluate":
            if name not in sampling and getattr(settings, name) != getattr(
                Settings, name
            ):
                raise SimulationError(
                    f"the run sets {name}, but there is no argument of that name; "
                    "accept **kwargs, and pass them on to FedAvg."
                )
        if overrides_start(strategy):
            raise SimulationError(
                "the strategy has its own start(), which would bypass the simulation's "
                "schedule and records; remove that method, or run `fl-lowrank compare` "
                "on your own app."
            )
        return strategy


def _reject_legacy(strategy: object) -> None:
    if hasattr(strategy, "aggregate_fit") and not hasattr(strategy, "aggregate_train"):
        raise SimulationError(
            "expected a strategy of the Message API, found one of the legacy API; use "
            "flwr.serverapp.strategy instead of flwr.server.strategy."
        )
