"""Send the scheduled learning rate, and record what the clients reply."""

import logging
import time
from collections.abc import Callable, Iterable
from typing import Any, cast

from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord
from flwr.serverapp import Grid
from flwr.serverapp.strategy import Strategy

from fl_lowrank.downlink.store import DEFAULT_MAX_BYTES
from fl_lowrank.strategies import Compressed, FedBuff
from fl_lowrank.strategies.messaging.compressed_downlink import CompressedDownlink

from ..config import Settings
from ..messages.device_reports import read_devices
from ..messages.task_messages import warn_of_other_data
from ..settings.sources import is_source
from ..storage.results import EVICTED, REFERENCE_BYTES, Round
from .array_sizes import array_sizes
from .ignored_settings import explain_ignored_key, list_config_keys
from .metrics import read_strategy_metrics

logger = logging.getLogger("flwr")

#: Holds the last scheduled rate on a user's strategy, so that checkpoints store it.
_SCHEDULED_LR = "_simulation_scheduled_lr"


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
    waiting_seconds : float, optional
        The time for which the last round has waited for its clients to train; None for
        a strategy with its own loop, such as FedBuff.
    """

    def __init__(self, inner: Strategy, settings: Settings, **options: Any) -> None:
        super().__init__(inner, **options)
        self.array_bytes: dict[str, int] = {}
        self.devices: set[str] = set()
        self.num_lost = 0
        self.waiting_seconds: float | None = None
        self._sent_at = 0.0
        self._settings = settings
        self._model = ArrayRecord()
        self._has_warned = False
        self._num_evicted = 0
        self._sent_keys: set[str] = set()
        if isinstance(inner, AnnealedBuffer):  # whose loop bypasses this wrapper
            inner.record_replies = self._record_buffered

    def read_metrics(self, server_round: int) -> Round:
        """Return the ledger's and the inner strategy's metrics of a round."""
        assert self._current_run is not None
        returned = read_strategy_metrics(self._current_run.progress, server_round)
        return {**self.ledger.round(server_round), **returned}

    def describe_references(self) -> Round:
        """Return the evictions since the last call, and a size that needs a setting."""
        assert self._current_run is not None
        downlink = self._current_run.state.downlink
        if not isinstance(downlink, CompressedDownlink):
            return {}
        store, found = downlink.server.store, {}
        if count := store.num_evicted - self._num_evicted:
            found[EVICTED], self._num_evicted = count, store.num_evicted
        if store.peak_bytes > DEFAULT_MAX_BYTES:
            # The store asks for room for a whole model, although arrays may be shared.
            found[REFERENCE_BYTES] = store.peak_bytes + self._model.count_bytes()
        return found

    def _read_reports(self, replies: list[Message]) -> None:
        """Record the clients' devices, and warn once if a client has other data."""
        self.devices.update(read_devices(replies))
        if not self._has_warned:
            self._has_warned = warn_of_other_data(replies)

    def _record_buffered(self, replies: list[Message]) -> None:
        self._read_reports(replies)
        self.num_lost += sum(reply.has_error() for reply in replies)

    def _schedule_lr(self, server_round: int, config: ConfigRecord) -> None:
        """Set the scheduled rate, times the factor that the strategy has applied.

        As in Flower, a strategy's changes to the config last. Their factor is the
        config's rate over the last scheduled one. That rate is stored rather than
        computed, because extending a run changes the schedule.
        """
        scheduled = self._settings.lr_in(server_round)
        previous = vars(self.inner).get(_SCHEDULED_LR)
        if previous is None or "lr" not in config:
            config["lr"] = scheduled
        elif scheduled != previous:
            config["lr"] = scheduled * (cast(float, config["lr"]) / previous)
        if is_source(self._settings.strategy):
            vars(self.inner)[_SCHEDULED_LR] = scheduled

    def _warn_of_ignored_keys(self, messages: list[Message]) -> None:
        for key in sorted(list_config_keys(messages) - self._sent_keys):
            self._sent_keys.add(key)
            if warning := explain_ignored_key(key):
                logger.warning("Strategy: %s", warning)

    def configure_train(
        self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid
    ) -> Iterable[Message]:
        """Ask nodes to train with the round's learning rate."""
        self._schedule_lr(server_round, config)
        config["server-round"] = server_round  # a user's strategy may not send it
        self._model = arrays
        messages = list(super().configure_train(server_round, arrays, config, grid))
        self.num_lost += len(messages)  # until usable updates arrive
        self._warn_of_ignored_keys(messages)
        self._sent_at = time.perf_counter()
        return messages

    def configure_evaluate(
        self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid
    ) -> Iterable[Message]:
        """Ask nodes to evaluate, and warn of settings that they will ignore."""
        messages = list(super().configure_evaluate(server_round, arrays, config, grid))
        self._warn_of_ignored_keys(messages)
        return messages

    def aggregate_train(
        self, server_round: int, replies: Iterable[Message]
    ) -> tuple[ArrayRecord | None, MetricRecord | None]:
        """Record the devices and array sizes of the replies, then aggregate them."""
        replies = list(replies)
        self.waiting_seconds = time.perf_counter() - self._sent_at
        self._read_reports(replies)
        exact = () if self.uplink is None else self.uplink.exact
        self.array_bytes = array_sizes(self._model, exact, replies)
        aggregated = super().aggregate_train(server_round, replies)
        counts = self.ledger.round(server_round)
        self.num_lost -= int(counts["num_replies"] - counts["dropped"])
        return aggregated
