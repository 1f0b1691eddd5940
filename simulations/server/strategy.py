"""The server's strategy: a Flower strategy, wrapped in `Compressed`."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, cast

from flwr.serverapp.strategy import FedAdam, FedAvg, FedAvgM, FedProx, Strategy

from fl_lowrank.feedback_state.create import MemoryMode
from fl_lowrank.flower.internals import is_deployed
from fl_lowrank.research.moments.settings import COMPACT
from fl_lowrank.strategies import DiLoCo, Moments

from ..config import Settings
from ..settings.sources import is_source
from .annealed import Annealed, AnnealedBuffer
from .custom_strategy import build_custom_strategy
from .seeded import Seeded


@dataclass(frozen=True)
class Inner:
    """An inner strategy, the name of its learning-rate argument, and constants."""

    make: Callable[..., FedAvg]
    lr_name: str | None = None
    constants: Mapping[str, float] = field(default_factory=dict)


STRATEGIES = {
    "fedavg": Inner(FedAvg),
    "fedprox": Inner(FedProx),
    "fedavgm": Inner(FedAvgM, "server_learning_rate", {"server_momentum": 0.9}),
    "diloco": Inner(DiLoCo, "server_learning_rate"),
    "fedadam": Inner(FedAdam, "eta", {"beta_1": 0.9, "beta_2": 0.99, "tau": 1e-3}),
    "fedbuff": Inner(AnnealedBuffer, "server_learning_rate"),
}
_UNCOMPRESSED = ("identity()",) * 4
#: Settings of `Compressed` for each value of the run config's ``moments``.
MOMENTS: Mapping[str, Moments | None] = {
    "reset": None,
    "local": Moments(first_period=0, second_period=0),
    "float32": Moments(*_UNCOMPRESSED),
    "periodic": Moments(*_UNCOMPRESSED, first_period=3, second_period=6),
    "compressed": COMPACT,
}


def _build_inner(settings: Settings) -> Strategy:
    options: dict[str, Any] = {
        "fraction_evaluate": settings.fraction_evaluate if settings.held_out else 0.0,
        "min_evaluate_nodes": 1,
        "min_available_nodes": 1,
    }
    if settings.strategy == "fedbuff":
        options["settings"] = settings
    else:
        options |= {"fraction_train": settings.fraction_train, "min_train_nodes": 1}
    if is_source(settings.strategy):
        return build_custom_strategy(settings, options)
    known = STRATEGIES[settings.strategy]
    options |= known.constants
    if known.make is FedProx:
        options["proximal_mu"] = settings.proximal_mu
    if known.lr_name is not None:
        options[known.lr_name] = settings.server_lr
    return known.make(**options)


def build_strategy(settings: Settings) -> Annealed:
    """Build the strategy that a run config specifies.

    With uplink `none`, the wrapper only counts bytes.
    """
    # FedBuff without an uplink compressor runs as in plain Flower, with no checkpoint.
    is_plain = settings.strategy == "fedbuff" and settings.uplink == "none"
    # In a deployment, a strategy's noise must stay secret.
    wrap = Seeded if is_source(settings.strategy) and not is_deployed() else Annealed
    return wrap(
        _build_inner(settings),
        settings,
        uplink=settings.uplink,
        feedback=settings.feedback,
        memory=cast(MemoryMode, settings.memory),
        downlink=settings.downlink,
        preset=settings.preset,
        seed=settings.seed,
        checkpoint=None if is_plain else settings.checkpoint or None,
        evict_after=settings.evict_after or None,
        max_norm=settings.max_norm or None,
        moments=MOMENTS[settings.moments],
    )
