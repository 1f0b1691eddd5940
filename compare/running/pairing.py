"""Runs an app in this process, so that two runs differ only in their compression.

An unchanged app creates and starts its strategy itself. While a `Pairing` is active,
it therefore replaces a few attributes of Flower's classes, and sets the overrides of
our strategies and clients.
"""

import inspect
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any, Self, cast

import numpy as np
from flwr.app import ArrayRecord, Context, Message
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import Result, Strategy

from fl_lowrank.clients import CompressionMod
from fl_lowrank.clients import overrides as client_overrides
from fl_lowrank.clients.moment_exchange import pop_moments
from fl_lowrank.flower.internals import ClientAppCallable, Mod
from fl_lowrank.parsing.values import is_none, parse_path
from fl_lowrank.research.moments import KEY as MOMENTS_KEY
from fl_lowrank.strategies import Compressed, CompressedGrid, Ledger, overrides
from fl_lowrank.strategies.precision.uplink import Uplink
from fl_lowrank.strategies.reporting.round_metrics import METRIC_KEYS
from fl_lowrank.strategies.settings import Arguments

from ..equal_bytes.pilot import record_updates
from ..record import DEFAULTS, AppError
from .client import PairedClients, is_added_by_mod
from .grid import PairedGrid
from .patches import Patches
from .recorder import Recorder
from .seeds import entropy, restore_entropy, seed_temporarily

#: With these settings, a wrapper leaves all messages as in plain Flower.
_PLAIN = {"uplink": None, "downlink": None, "moments": None, "feedback": "ef"}
#: The keys that a ledger has for every round.
_LEDGER_KEYS = frozenset(Ledger().round(0))


class Pairing(Patches):
    """A context in which every strategy runs with the given compression and seed.

    Runs with the same seed have the same initial model, sample the same clients, and
    give each client the same random state in each round::

        with Pairing({"preset": "compact"}, seed=1) as pairing:
            FedAvg().start(pairing.connect(client_app, 10), arrays)

    Parameters
    ----------
    settings : mapping or None
        Arguments of `Compressed`, which take precedence over the app's own. None
        selects plain Flower.
    seed : int
        The seed of the global random generators.
    folder : Path, optional
        Where the app's checkpoints and feedback state are written instead.
    pilot_folder : Path, optional
        Where the clients save their updates.
    """

    def __init__(
        self,
        settings: Mapping[str, Any] | None,
        seed: int,
        folder: Path | None = None,
        pilot_folder: Path | None = None,
    ) -> None:
        super().__init__()
        self.settings = settings
        self.seed = seed
        self.recorder = Recorder(is_compressed=settings is not None)
        self.record = self.recorder.record
        self._folder = folder
        self._pilot_folder = pilot_folder
        self._mod = CompressionMod()
        import_module("fl_lowrank.clients.serving")  # before any message is timed
        self._ledgers: list[Ledger] = []
        self._wrappers: dict[int, Compressed] = {}
        self._is_started = False
        self._num_starts = 0
        self._has_strategy = False
        self._has_compressed_grid = False

    def __enter__(self) -> Self:
        self.enter_context(seed_temporarily(self.seed))
        # NumPy draws the seed of ``default_rng()`` from this function.
        self.replace(np.random.bit_generator, "randbits", entropy.getrandbits)
        # Unlike a replaced ``start``, this also covers subclasses that override it.
        self.intercept(Strategy, "__getattribute__", self._get_attribute)
        # A request waits for its turn, so neither end may let it expire; `PairedGrid`
        # applies the timeout instead.
        clients = client_overrides.ClientOverrides(
            checks_deadlines=False,
            wrap_mod=lambda mod, answer: partial(self._call_mod, mod, answer),
        )
        server = overrides.ServerOverrides(
            clock=lambda: 0.0,
            seeds_sampling=False,  # sample as plain Flower does
            adjust_arguments=self._adjust_arguments,
            on_run=self._record_run,
            on_auto_change=partial(setattr, self.record, "auto_is_lossless"),
            on_decentralised_start=_refuse_decentralised,
        )
        with suppress(ImportError):  # Flower may have dropped the legacy API
            from .legacy import pair_legacy_api

            wrap_method = pair_legacy_api(self, self.recorder, self.wrap_strategy)
            server = replace(server, wrap_legacy_method=wrap_method)
        self.enter_context(client_overrides.activate(clients))
        if self._pilot_folder:
            self.enter_context(record_updates(self._pilot_folder))
        self.enter_context(overrides.activate(server))
        self.callback(self._complete_record)
        return self

    def connect(
        self, app: ClientApp, num_clients: int, *, adds_mod: bool = True, **options: Any
    ) -> PairedGrid:
        """Return a grid of clients; ``options`` go to `LoopbackGrid`."""
        clients = self.wrap_clients(app, adds_mod=adds_mod)
        return PairedGrid(clients, num_clients, self.recorder, **options)

    def wrap_clients(
        self, app: ClientAppCallable, *, adds_mod: bool, seeds_calls: bool = True
    ) -> PairedClients:
        """Return the clients of an app, with the compression of this run."""
        mod = self._mod if adds_mod and self.settings is not None else None
        return PairedClients(
            app, mod, self.recorder, self.seed if seeds_calls else None
        )

    def wrap_loop(self, app: ServerApp) -> ServerApp:
        """Return a ServerApp that runs another one over a `CompressedGrid`."""
        outer = ServerApp()

        @outer.main()
        def main(grid: Grid, context: Context) -> None:
            app(CompressedGrid(grid), context)

        return outer

    def wrap_strategy(self, strategy: Any) -> Any:
        """Return a strategy of either API with the settings of this run."""
        self._has_strategy = True
        if isinstance(strategy, Compressed):
            strategy._update_settings()  # it may be older than this context
        elif self.settings is not None and not self._has_compressed_grid:
            return Compressed(strategy, **self.settings)
        return strategy

    def _get_attribute(self, get: Any, strategy: Strategy, name: str) -> Any:
        value = get(strategy, name)
        if issubclass(type(strategy), Compressed):  # another strategy may hold it
            self._wrappers[id(strategy)] = cast(Compressed, strategy)
        if name == "start" and inspect.ismethod(value) and not self._is_started:
            return partial(self._start, strategy)
        return value

    def _start(self, strategy: Strategy, /, *args: Any, **kwargs: Any) -> Any:
        """Run a strategy of the Message API, and record its metrics."""
        if isinstance(strategy, Compressed):
            kwargs.pop("resume", None)
            kwargs.pop("evict", None)
        rounds_before = self.record.num_rounds
        if evaluate := kwargs.get("evaluate_fn"):
            kwargs["evaluate_fn"] = partial(self._evaluate, evaluate, rounds_before)
        self._num_starts += 1
        self.recorder.end_round()
        was_started, self._is_started = self._is_started, True
        try:
            with self.recorder.charge("server"):
                result = self.wrap_strategy(strategy).start(*args, **kwargs)
        finally:
            self._is_started = was_started
        self.recorder.has_ended = True
        if isinstance(result, Result):
            for source, rounds in (
                ("server", result.evaluate_metrics_serverapp),
                ("evaluate", result.evaluate_metrics_clientapp),
                ("train", result.train_metrics_clientapp),
            ):
                for round_, metrics in rounds.items():
                    own = dict(metrics or {})
                    if source == "train":
                        own = self._remove_ledger_keys(own)
                    self.record.report(source, rounds_before + round_, own)
        return result

    def _remove_ledger_keys(self, metrics: dict[str, Any]) -> dict[str, Any]:
        """Return a round's training metrics without those that a wrapper has added.

        A wrapper adds all keys of its ledger that the app does not use, or none.
        """
        added = METRIC_KEYS
        for wrapper in list(self._wrappers.values()):
            if run := wrapper._current_run:
                added -= run.progress.app_keys
        if not added & _LEDGER_KEYS <= metrics.keys():
            return metrics
        return {key: value for key, value in metrics.items() if key not in added}

    def _evaluate(
        self, evaluate: Any, rounds_before: int, /, *args: Any, **kwargs: Any
    ) -> Any:
        """Record the server's metrics at once, since an early stop has no `Result`."""
        with self.recorder.charge("app"):
            for arrays in (*args, *kwargs.values()):
                if isinstance(arrays, ArrayRecord):
                    self.recorder.add_evaluated_model(x.data for x in arrays.values())
            metrics = evaluate(*args, **kwargs)
        if isinstance(metrics, Mapping) and args and isinstance(args[0], int):
            self.record.report("server", rounds_before + args[0], metrics)
        return metrics

    def _adjust_arguments(self, given: dict[str, Any]) -> dict[str, Any]:
        """Override the settings of a wrapper, and keep it from the app's files."""
        if self.settings is None:
            self.record.own_settings = _describe_compressors(given)
            self.record.omits_moments |= bool(given["moments"])
        own = given["uplink"]
        given = {**given, **(_PLAIN if self.settings is None else self.settings)}
        if is_none(given["uplink"], empty=False):
            given["personal"] = ()  # or the run would warn that this has no effect
        elif isinstance(own, Uplink) and given["uplink"] is not own:
            # The uplink of another wrapper also holds that wrapper's patterns.
            added = Arguments.parse("compare", given, wraps_grid=False)
            given["exact"] = own.exact + added.exact
            given["personal"] = own.personal + added.personal
        for name in ("checkpoint", "memory_dir"):
            if parse_path(given[name]):
                given[name] = self._folder and self._folder / name
        return given | {"resume": None}

    def _record_run(self, who: str, ledger: Ledger) -> None:
        self._ledgers.append(ledger)
        if who != "Compressed" and not self._is_started:
            self._has_compressed_grid = True

    def _call_mod(
        self,
        mod: CompressionMod,
        answer: Mod,
        message: Message,
        context: Context,
        call_next: ClientAppCallable,
    ) -> Message:
        """Time a mod. Keep one of the app from its files and random numbers."""
        if mod is not self._mod:
            self.record.has_mod = True
            mod.memory = "auto"
            # Its ``initial_arrays`` may build a model, but only with compression.
            received_type = message.metadata.message_type
            call_next = partial(_call_with_new_seed, call_next, received_type)
            if self.settings is None:
                call_next = partial(_call_without_moments, call_next)
        with self.recorder.charge("mod"):
            return answer(message, context, self.recorder.charge("app")(call_next))

    def _complete_record(self) -> None:
        self.recorder.finish()
        restarts = self._num_starts > max(self.record.num_federations, 1)
        self.record.has_own_loop = restarts or not self._has_strategy
        self.record.has_wrapper = bool(self._ledgers)
        for ledger in self._ledgers:
            self.record.arrays += ledger.arrays()
            self.record.num_rejected += sum(ledger.dropped.values())


def _describe_compressors(given: Mapping[str, Any]) -> dict[str, str]:
    """Return the arguments that select a wrapper's compressors, as text."""
    texts = {name: str(given[name]) for name in DEFAULTS}
    uplink = given["uplink"]
    if isinstance(uplink, Uplink):  # which may have another preset than this wrapper
        is_same = uplink.is_default and uplink.preset_name == texts["preset"]
        texts["uplink"] = uplink.auto_text if is_same else str(uplink.codec)
    return texts


def _call_with_new_seed(
    app: ClientAppCallable, received_type: str, message: Message, context: Context
) -> Message:
    if is_added_by_mod(message, received_type):
        with restore_entropy():
            return app(message, context)
    with seed_temporarily(entropy.getrandbits(31)):
        return app(message, context)


def _call_without_moments(
    app: ClientAppCallable, message: Message, context: Context
) -> Message:
    """Drop the moments that only a mod would exchange, since Flower rejects them."""
    is_own_exchange = MOMENTS_KEY in message.content
    reply = app(message, context)
    if not is_own_exchange:
        pop_moments(reply)
    return reply


def _refuse_decentralised(strategy: object) -> None:
    raise AppError(
        f"expected an app with a global model, found {type(strategy).__name__}, which "
        'plain Flower lacks; compare it with a run whose compressor is "identity()"'
    )
