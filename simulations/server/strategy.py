"""The server's strategy: a Flower strategy, wrapped in `Compressed`."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, cast

from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord
from flwr.serverapp import Grid
from flwr.serverapp.strategy import FedAdam, FedAvg, FedAvgM, FedProx, Strategy

from fl_lowrank.feedback_state.create import MemoryMode
from fl_lowrank.research.moments.settings import COMPACT
from fl_lowrank.strategies import Compressed, DiLoCo, FedBuff, Moments

from ..config import Settings
from ..messages.device_reports import read_devices
from ..messages.task_messages import warn_of_other_data
from ..settings.sources import is_source
from .array_sizes import array_sizes
from .custom_strategy import build_custom_strategy


@dataclass(frozen=True)
class Inner:
    """An inner strategy, the name of its learning-rate argument, and constants."""

    make: Callable[..., FedAvg]
    lr_name: str | None = None
    constants: Mapping[str, float] = field(default_factory=dict)


class AnnealedBuffer(FedBuff):
    """FedBuff that sends the scheduled learning rate of each model version.

    Checkpoints store the name of the inner strategy's class, so this name must stay.
    """

    def __init__(self, settings: Settings, **options: Any) -> None:
        super().__init__(settings.concurrency, settings.buffer_size, **options)
        self._settings = settings
        #: Receives the replies, in which lost and rejected updates are errors.
        self.record_replies: Callable[[list[Message]], None] = lambda _: None

    def aggregate_train(
        self, server_round: int, replies: Iterable[Message]
    ) -> tuple[ArrayRecord | None, MetricRecord | None]:
        """Record the replies, then aggregate them."""
        replies = list(replies)
        self.record_replies(replies)
        return super().aggregate_train(server_round, replies)

    def configure_train(
        self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid
    ) -> list[Message]:
        """Ask idle nodes to train with the version's learning rate."""
        config["lr"] = self._settings.lr_in(server_round)
        return super().configure_train(server_round, arrays, config, grid)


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


class Annealed(Compressed):
    """`Compressed` that schedules the clients' learning rate and sizes their replies.

    Attributes
    ----------
    array_bytes : dict[str, int]
        Bytes of each array in the last round's replies, see `array_sizes`.
    devices : set of str
        The devices on which clients have trained; the reader may empty it.
    num_lost : int
        The requested updates that were missing or rejected; the reader may reset it.
    """

    def __init__(self, inner: Strategy, settings: Settings, **options: Any) -> None:
        super().__init__(inner, **options)
        self.array_bytes: dict[str, int] = {}
        self.devices: set[str] = set()
        self.num_lost = 0
        self._settings = settings
        self._model = ArrayRecord()
        self._has_warned = False
        if isinstance(inner, AnnealedBuffer):  # whose loop bypasses this wrapper
            inner.record_replies = self._record_buffered

    def _read_reports(self, replies: list[Message]) -> None:
        """Record the clients' devices, and warn once if a client has other data."""
        self.devices.update(read_devices(replies))
        if not self._has_warned:
            self._has_warned = warn_of_other_data(replies)

    def _record_buffered(self, replies: list[Message]) -> None:
        self._read_reports(replies)
        self.num_lost += sum(reply.has_error() for reply in replies)

    def configure_train(
        self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid
    ) -> Iterable[Message]:
        """Ask nodes to train with the round's learning rate."""
        config["lr"] = self._settings.lr_in(server_round)
        config["server-round"] = server_round  # a user's strategy may not send it
        self._model = arrays
        messages = list(super().configure_train(server_round, arrays, config, grid))
        self.num_lost += len(messages)  # until usable updates arrive
        return messages

    def aggregate_train(
        self, server_round: int, replies: Iterable[Message]
    ) -> tuple[ArrayRecord | None, MetricRecord | None]:
        """Record the devices and array sizes of the replies, then aggregate them."""
        replies = list(replies)
        self._read_reports(replies)
        exact = () if self.uplink is None else self.uplink.exact
        self.array_bytes = array_sizes(self._model, exact, replies)
        aggregated = super().aggregate_train(server_round, replies)
        counts = self.ledger.round(server_round)
        self.num_lost -= int(counts["num_replies"] - counts["dropped"])
        return aggregated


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
    return Annealed(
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
