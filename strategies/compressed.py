"""`Compressed`: any strategy of Flower, with compressed replies."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import fields, replace
from logging import INFO, WARNING
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord
from flwr.serverapp import Grid
from flwr.serverapp.strategy import Result, Strategy

from fl_lowrank.default_device import cpu_by_default, device_of_app
from fl_lowrank.defaults import DEFAULT_UPLINK, USUAL
from fl_lowrank.downlink.leader import Downlink
from fl_lowrank.errors import ProtocolError, SettingError
from fl_lowrank.flower.arrays import check_initial
from fl_lowrank.flower.compatibility import missing_error
from fl_lowrank.flower.internals import is_deployed, log
from fl_lowrank.memory.create import MemoryMode, memory_mode
from fl_lowrank.moments.settings import Moments
from fl_lowrank.parsing import values
from fl_lowrank.rng import stream
from fl_lowrank.types import Compressor

from .aggregation.inbox import Inbox
from .aggregation.round import Round
from .fedbuff import FedBuff
from .grid import CompressedGrid
from .inner import traits as inners
from .ledger import Ledger, Purpose
from .links import downlink as downlinks
from .links.choosing_grid import ChoosingGrid
from .links.exchange import LONGEST
from .links.kept_models import KeptModels
from .loop import EvaluateFn, Patience, Plan, ShouldStop, run_rounds
from .nodes.coalescing import coalescing
from .nodes.prompt import prompt
from .nodes.sampling import OrderedGrid
from .nodes.waiting import tells_of_nobody
from .run import Run
from .settings import ArraySelection, Settings

if TYPE_CHECKING:
    from flwr.server.strategy import Strategy as LegacyStrategy

#: Settings that can be read and set as attributes of the wrapper.
_SETTINGS = frozenset(field.name for field in fields(Settings)) - {"who", "resume"}
_ANEW = (
    "Compressed: start() was given the model of the last start(), but begins a new "
    "training, and first rounds take the most bytes. In a loop over start() leave the "
    "strategy unwrapped, and wrap the Grid before the loop: grid = CompressedGrid(grid)"
)


class Compressed(Strategy):
    """Wraps a strategy so that clients send compressed updates.

    ::

        strategy = Compressed(FedAvg())
        result = strategy.start(grid=grid, initial_arrays=arrays, num_rounds=20)

    and, in the ClientApp, ``mods=[CompressionMod()]``. It is the outermost wrapper:
    ``Compressed(DifferentialPrivacyServerSideFixedClipping(FedAvg(), ...))``.

    Strategies that are linear in the updates (FedAvg, FedAvgM, FedProx, FedAdam,
    FedYogi, FedAdagrad) get one reply with the mean update of the round. All others get
    every reply, decoded; with a feedback that keeps a sum of memories, such as
    ``"ef21"``, they need ``memory="per-node"``. A strategy with a ``start`` of its own
    runs it over a `CompressedGrid`. Attributes of the inner strategy are read and set
    there.

    Parameters
    ----------
    inner : Strategy
        The strategy that samples clients, averages and evaluates.
    uplink : str or Compressor, optional
        A compressor or rules, see `fl_lowrank.ModelCodec`. By default a hundredth of
        the bytes, or more where an update would lose too much. Settings may be
        schedules, as in ``"topk(fraction=cosine(0.5, 0.01, rounds=100))"``, see
        `fl_lowrank.schedules`. ``None`` leaves all messages unchanged and only counts
        their bytes.
    feedback : str
        ``"ef"`` (default), ``"ef21"`` (for full participation), ``"plain"``, or one
        of `fl_lowrank.feedback` with its settings, such as
        ``"ef21sgdm(momentum=0.1)"``.
        ``"diana"`` and ``"dasha"`` need unbiased compressors.
    downlink : bool, str or Compressor, optional
        Compressor or rules for the models that clients are sent: they keep a reference
        model and get its compressed changes, see `Downlink`. By default a hundredth of
        the bytes, or more while the model changes fast. Models below 16 kB travel
        whole, and all do if ``uplink`` compresses nothing, or if a resumed training
        began so. True sends a fiftieth of any model; ``None`` or ``"identity()"``
        sends whole ones.
    exact : str or sequence of str
        Patterns of arrays that travel exactly, besides integer arrays and running
        statistics.
    personal : str or sequence of str
        Patterns of arrays that every client keeps for itself, such as a head of its
        own: they are not sent, and the server leaves them as they were.
    scale_key : str
        Key of the local learning rate in the train config. Updates are divided by it
        before they are stored, so that it may change from round to round.
    linear : bool, optional
        Whether ``inner`` uses only the weighted mean of the replies. By default known
        for Flower's own strategies, and taken to be false for others.
    seed : int
        Seed of sampling, and of all random numbers of compressors.
    node_timeout : float
        Seconds to wait for enough nodes before the training ends with an error.
    checkpoint : str or Path, optional
        A file that is replaced after every round, from which ``start(resume=...)``
        continues. It takes the size of the model and of the inner strategy's arrays,
        and twice the model more for feedbacks with a sum of memories, or for a
        downlink.
    resume : str or Path, optional
        A checkpoint to continue from; the default of ``start(resume=...)``.
    memory : str
        What the server keeps for feedbacks with a sum of memories. ``"sum"`` (default)
        keeps only that sum, whatever the number of clients. ``"per-node"`` also keeps
        every client's vectors, on disk. The mean is then over the clients that
        answered, which suits sampled clients better; a lost memory costs only its own
        client; and strategies that look at single replies can use such a feedback.
    memory_dir : str or Path, optional
        Folder of these vectors; by default beside the checkpoint, or a temporary
        folder.
    evict_after : int, optional
        Rounds without an applied reply after which a client is taken out of the sum. In
        mode ``"sum"`` that resets all memories.
    max_norm : float, optional
        Replies are left out, logged and counted in the ledger if their norm for each
        example is more than this many times the median of the last ones, and that of
        the other clients' in the round. If the uplink has sketches, their norms are
        known only after they are summed, and are not checked. ``None`` leaves out only
        impossible norms.
    moments : bool or Moments, optional
        Clients train with an optimizer that has moments, such as AdamW, and begin each
        round with the mean moments of the last one; see `clients.load_moments`.
        ``True`` sends moments in few bytes, `Moments` by compressors of your choice.
    registration : bool
        Whether deployed clients are asked who they are before their first round, which
        takes some ten seconds. Without it they are known by their node ids, and are
        sent the first model even if they have it. All must then run this release, with
        ``CompressionMod()`` as their first mod.

    Raises
    ------
    SpecError, SettingError
        If ``uplink``, ``feedback`` or ``downlink`` cannot be understood, or do not fit
        ``inner``; from ``start``, if they do not fit each other or the model.

    Examples
    --------
    A whole federation in this process; each client halves the distance to a model of
    ones.

    >>> import numpy as np
    >>> from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
    >>> from flwr.clientapp import ClientApp
    >>> from fl_lowrank.clients import CompressionMod
    >>> from fl_lowrank.strategies import Compressed
    >>> from fl_lowrank.testing import LoopbackGrid
    >>> app = ClientApp(mods=[CompressionMod()])
    >>> @app.train()
    ... def train(msg, context):
    ...     model = msg.content["arrays"].to_torch_state_dict()
    ...     nearer = {name: (x + 1) / 2 for name, x in model.items()}  # to 1
    ...     metrics = MetricRecord({"num-examples": 10})
    ...     content = {"arrays": ArrayRecord(nearer), "metrics": metrics}
    ...     return Message(RecordDict(content), reply_to=msg)
    >>> from flwr.serverapp.strategy import FedAvg
    >>> strategy = Compressed(FedAvg(fraction_evaluate=0.0))
    >>> arrays = ArrayRecord([np.zeros(10_000, np.float32)])
    >>> result = strategy.start(LoopbackGrid(app, 2), arrays, num_rounds=3)
    >>> round(float(result.arrays.to_numpy_ndarrays()[0].mean()), 3)
    0.875
    >>> sum(entry["bytes_up"] for entry in strategy.ledger.rounds()) < 10_000
    True
    """

    def __init__(
        self,
        inner: Strategy | LegacyStrategy,
        uplink: str | Compressor | None = DEFAULT_UPLINK,
        feedback: str | None = "ef",
        *,
        downlink: str | Compressor | bool | None = USUAL,
        exact: ArraySelection = (),
        personal: ArraySelection = (),
        scale_key: str = "lr",
        linear: bool | None = None,
        seed: int = 0,
        node_timeout: float = 600.0,
        checkpoint: str | Path | None = None,
        resume: str | Path | None = None,
        memory: MemoryMode = "sum",
        memory_dir: str | Path | None = None,
        evict_after: int | None = None,
        max_norm: float | None = 1000.0,
        moments: bool | Moments | None = None,
        registration: bool = True,
    ) -> None:
        inners.check_kind(inner)
        if any(isinstance(layer, Compressed) for layer in inners.layers(inner)):
            msg = (
                "Compressed: the strategy that it was given is compressed already; "
                "write one Compressed(...) with all settings, outermost"
            )
            raise SettingError(msg)
        if is_legacy := inners.is_legacy(inner):
            self.__class__ = _with_legacy_api(type(self))
        self.inner = inner = cast(Strategy, inner)
        if memory_mode(memory) == "sum" and (is_legacy or inners.has_own_loop(inner)):
            memory = "per-node"  # the strategy receives individual replies
        linear = values.optional(values.truth, "Compressed", "linear", linear)
        if is_legacy or linear is None:
            linear = not is_legacy and inners.is_linear(inner)
        self._run_settings = Settings.parse(
            "Compressed",
            inner,
            uplink=uplink,
            feedback=feedback,
            downlink=downlink,
            exact=exact,
            personal=personal,
            scale_key=scale_key,
            weight_key="num-examples" if is_legacy else inners.weight_key(inner),
            linear=linear,
            seed=seed,
            node_timeout=node_timeout,
            checkpoint=checkpoint,
            resume=resume,
            memory=memory,
            memory_dir=memory_dir,
            evict_after=evict_after,
            max_norm=max_norm,
            moments=moments,
            registration=registration,
        )
        self._run_settings.check_strategy(inner)
        self._current_run: Run | None = None
        self._patience = Patience()
        self._has_advised = False
        if inners.has_own_loop(inner):  # which may take other arguments
            vars(self)["start"] = self._start_own
        self._is_made = True

    #: Whether `__init__` has ended. From then on, attributes that only the inner
    #: strategy has are set there.
    _is_made = False

    @property
    def ledger(self) -> Ledger:
        """Bytes and times of the training that was started last."""
        return (
            Ledger() if self._current_run is None else self._current_run.exchange.ledger
        )

    @property
    def mean_moments(self) -> ArrayRecord:
        """The last mean of the clients' moments; empty before the first.

        With it an optimizer on the server goes on where theirs are:
        ``load_moments(optimizer, model, RecordDict({"moments": ...}))``.
        """
        return (
            ArrayRecord()
            if self._current_run is None
            else self._current_run.exchange.mean_moments()
        )

    def summary(self) -> None:
        """Log the settings of the messages, then those of the inner strategy."""
        codec = "as the clients send it" if self.uplink is None else self.uplink.codec
        log(INFO, "\t├──> Uplink: %s", codec)
        log(INFO, "\t├──> Feedback: %s", self.feedback)
        downlink: object = self.downlink
        if downlink is not None and self._run_settings.auto_downlink:
            downlink = USUAL  # it depends on the size of the model
        if self._current_run is not None:  # which knows the model
            link = self._current_run.exchange.downlink
            downlink = link.codec if isinstance(link, Downlink) else None
        log(INFO, "\t├──> Downlink: %s", downlink or "whole models")
        if self.moments is not None:
            log(INFO, "\t├──> Moments: %s", self.moments)
        self.inner.summary()

    @cpu_by_default()
    def start(
        self,
        grid: Grid,
        initial_arrays: ArrayRecord,
        num_rounds: int = 3,
        timeout: float | None = 3600,
        train_config: ConfigRecord | None = None,
        evaluate_config: ConfigRecord | None = None,
        evaluate_fn: EvaluateFn | None = None,
        *,
        should_stop: ShouldStop | None = None,
        resume: str | Path | None = None,
        evict: str | Sequence[str] = (),
    ) -> Result:
        """Train; see ``flwr.serverapp.strategy.Strategy.start``.

        Every start is a new training with empty memories and ledger, unless it resumes
        one. The metrics of each round also hold its bytes, see `Ledger.round`.

        Parameters
        ----------
        grid : Grid
            Connection to the nodes.
        initial_arrays : ArrayRecord
            The model; when resuming, only its names, shapes and dtypes are used.
        num_rounds : int
            Number of the last round, those before a restart included.
        timeout : float, optional
            Seconds to wait for the replies of a round; None waits for all.
        train_config, evaluate_config : ConfigRecord, optional
            Settings that are sent to the nodes.
        evaluate_fn : callable, optional
            Evaluates the model of a round on the server.
        should_stop : callable, optional
            Called after each round with its number and the result so far; the training
            ends if it returns True.
        resume : str or Path, optional
            A checkpoint to continue from, with the model, the clients' memories, the
            inner strategy's state, and all metrics of earlier rounds.
        evict : str or sequence of str
            Client keys to take out of the checkpoint's memories, as `evict` does.

        Raises
        ------
        ProtocolError
            If no client answers, three rounds in a row have no usable reply, or the
            checkpoint cannot be read.
        SettingError
            If the checkpoint is of another model, strategy or feedback, or if its
            training has never met a client of ``evict``.
        """
        check_initial("Compressed", initial_arrays)
        if self.uplink is not None and isinstance(grid, CompressedGrid):
            msg = (
                "Compressed: the grid is compressed already; give start() the Grid "
                "that the ServerApp gets"
            )
            raise SettingError(msg)
        self._patience = Patience()
        settings = replace(
            self._run_settings.with_uplink(
                metrics_only=inners.evaluates_by_metrics(self.inner)
            ),
            resume=values.path(resume) or self._run_settings.resume,
        )
        goes_on = settings.resume is not None or self._is_loop(initial_arrays)
        overlaps = (
            tells_of_nobody(grid)
            and should_stop is None
            and inners.keeps_evaluations(self.inner)
            and type(self).aggregate_evaluate is Compressed.aggregate_evaluate
        )
        run = Run(settings, self.inner)
        exchange = run.exchange
        # A client may have to evaluate before it trains.
        exchange.timeout = min(timeout or LONGEST, LONGEST) * (1 + overlaps)
        exchange.in_turn = overlaps
        # No later round would make up for what a single one has left out.
        is_single = num_rounds == 1 and not goes_on
        if is_single and settings.uplink is not None and settings.uplink.bounds_error:
            exchange.recovery.whole = True
        run.progress = run.begin(initial_arrays)
        self._current_run = run
        self._run_settings.uplink = uplink = (
            exchange.uplink
        )  # subclasses read replies by it
        if uplink is not None and exchange.downlink is None and is_deployed():
            exchange.downlink = KeptModels(uplink.exact)
        grid = prompt(grid)
        plan = Plan(
            grid if uplink is None else coalescing(grid, exchange.registry),
            num_rounds,
            timeout,
            ConfigRecord() if train_config is None else train_config,
            ConfigRecord() if evaluate_config is None else evaluate_config,
            evaluate_fn,
            should_stop,
        )
        if run.progress.round < num_rounds:
            log(INFO, "Compressed: starting with round %s", run.progress.round + 1)
        self.summary()
        if evict:
            exchange.evict(evict)
        run.save()  # no ticket may ever be given twice
        with device_of_app():  # subclasses may replace methods
            about = self, plan, run.progress, run.save
            result = run_rounds(*about, overlaps=exchange.can_overlap)
        log(INFO, "Compressed: %s", exchange.ledger.summary())
        return result

    def _new_run(self) -> Run:
        """Create the state of a run; the legacy API calls this in place of `start`."""
        return Run(self._run_settings, self.inner)

    def _is_loop(self, initial: ArrayRecord) -> bool:
        """Whether a loop calls `start` for every round or a few; say what it costs."""
        if self._current_run is None:
            return False
        last = self._current_run.progress
        is_loop = bool(last.round) and downlinks.is_same(initial, last.arrays)
        if is_loop and not self._has_advised:
            self._has_advised = True
            log(WARNING, _ANEW)
        return is_loop

    def _start_own(self, *args: Any, **given: Any) -> Result:
        """Let a strategy run its own ``start``, over a grid that compresses.

        After a restart it goes on from the model that clients were sent last, and
        counts its rounds anew; `FedBuff` goes on with the last version.
        """
        resume = values.path(given.pop("resume", None)) or self._run_settings.resume
        evict, every = given.pop("evict", ()), [*args, *given.values()]
        grid: CompressedGrid | None = None
        for i, value in enumerate(every):
            if isinstance(value, Grid):
                settings = replace(
                    self._run_settings,
                    who="CompressedGrid",
                    linear=False,
                    resume=resume,
                )
                grid = CompressedGrid._from_settings(value, settings, self.inner)
                every[i], self._current_run = grid, grid._run
        if grid is not None and resume is not None:
            every = [
                (grid.last_model or value) if isinstance(value, ArrayRecord) else value
                for value in every
            ]
        if grid is not None and evict:
            grid.evict(*([evict] if isinstance(evict, str) else evict))
        given = dict(zip(given, every[len(args) :], strict=True))
        if grid is not None and isinstance(self.inner, FedBuff):
            given["progress"] = grid.lead()  # so that checkpoints have its versions
        result = self.inner.start(*every[: len(args)], **given)
        if grid is not None and isinstance(result, Result):
            grid.save(result.arrays)
        if isinstance(self.inner, FedBuff):
            for number, metrics in result.train_metrics_clientapp.items():
                metrics.update(self.ledger.round(number))
        log(INFO, "Compressed: %s", self.ledger.summary())
        return result

    def __getattr__(self, name: str) -> Any:
        """Give an attribute that only the inner strategy has."""
        if name in ("inner", "_run_settings") or name.startswith("__"):
            raise AttributeError(name)
        return getattr(self._run_settings if name in _SETTINGS else self.inner, name)

    def __setattr__(self, name: str, value: Any) -> None:
        """Set attributes that only the inner strategy has there, as an app would."""
        ours = name in vars(self) or hasattr(type(self), name)
        if self._is_made and not ours and name in _SETTINGS:
            setattr(self._run_settings, name, value)
        elif self._is_made and not ours and hasattr(self.inner, name):
            setattr(self.inner, name, value)
        else:
            super().__setattr__(name, value)

    @cpu_by_default()
    def configure_train(
        self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid
    ) -> Iterable[Message]:
        """Let the inner strategy choose nodes, and add requests to its messages."""
        return self._configure("train", server_round, arrays, config, grid)

    @cpu_by_default()
    def configure_evaluate(
        self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid
    ) -> Iterable[Message]:
        """Let the inner strategy choose nodes; requests also settle the memories."""
        return self._configure("evaluate", server_round, arrays, config, grid)

    @cpu_by_default()
    def aggregate_train(
        self, server_round: int, replies: Iterable[Message]
    ) -> tuple[ArrayRecord | None, MetricRecord | None]:
        """Decode the replies, and let the inner strategy make the new model."""
        exchange, replies = self._started().exchange, list(replies)
        if exchange.uplink is None:
            Inbox(exchange).hear(replies, purpose="train")
            with device_of_app():
                arrays, metrics = self.inner.aggregate_train(server_round, replies)
        else:
            model = self._started().progress.arrays
            this = Round(exchange, exchange.uplink, server_round, self.inner, model)
            arrays, metrics = this.aggregate_train(replies, self._patience)
        if metrics is not None:
            totals = exchange.ledger.round(server_round)
            metrics = MetricRecord(dict(metrics.items()) | totals)
        return arrays, metrics

    @cpu_by_default()
    def aggregate_evaluate(
        self, server_round: int, replies: Iterable[Message]
    ) -> MetricRecord | None:
        """Let the inner strategy average the evaluations that it can use."""
        exchange, replies = self._started().exchange, list(replies)
        if exchange.uplink is not None:
            this = Round(exchange, exchange.uplink, server_round, self.inner)
            return this.aggregate_evaluate(replies)
        Inbox(exchange).hear(replies, purpose="evaluate")
        with device_of_app():
            return self.inner.aggregate_evaluate(server_round, replies)

    def evict(self, *clients: str) -> None:
        """Take clients out of the memories, for instance after a poisoned reply.

        Call it between two rounds, as in ``evaluate_fn``. The clients start from zero
        when they answer again. A checkpoint is written at once.

        Parameters
        ----------
        *clients : str
            Client keys, as in the ledger and the log.

        Raises
        ------
        SettingError
            If the training has never met one of the clients.
        """
        self._started().evict(clients)

    def _started(self) -> Run:
        if self._current_run is None:
            msg = (
                "Compressed: its own start() was not called. In a loop of your own, "
                "wrap the Grid and leave the strategy as it is: grid = "
                "CompressedGrid(grid). Among several wrappers it must be the outermost "
                "wrapper, as in Compressed(DifferentialPrivacy...(FedAvg()))"
            )
            raise ProtocolError(msg)
        return self._current_run

    def _configure(
        self,
        purpose: Purpose,
        round_: int,
        arrays: ArrayRecord,
        config: ConfigRecord,
        grid: Grid,
    ) -> list[Message]:
        exchange, inner = self._started().exchange, self.inner
        trains = purpose == "train"
        configure = inner.configure_train if trains else inner.configure_evaluate
        configure = device_of_app()(configure)
        if exchange.uplink is None:
            messages = list(configure(round_, arrays, config, grid))
            exchange.ask(messages, purpose, round_)
            return messages
        number = round_ - trains  # of rounds that have led to the model
        if isinstance(exchange.downlink, Downlink):
            grid = ChoosingGrid(grid, exchange, round_, arrays, number)
        # Clients register by messages to train, also if a resumed training begins with
        # an evaluation: their app may have no function for it.
        seen = OrderedGrid(
            grid, exchange.registry, exchange.memories.fid, self.node_timeout
        )
        messages = seen.messages_of(
            lambda nodes: configure(round_, arrays, config, nodes),
            stream(self.seed, purpose, round_),
        )
        asked = exchange.ask(messages, purpose, round_, arrays, seen.num_nodes, number)
        if self.memory == "sum" and any(about.singly for about in asked):
            name = type(self.inner).__name__
            inners.check_singly(name, exchange.memories.feedback)
        return messages


def _with_legacy_api(cls: type[Compressed]) -> type[Compressed]:
    """Return a subclass of ``cls`` that is a strategy of Flower's legacy API."""
    try:
        from fl_lowrank.legacy.strategy import add_legacy_api
    except ImportError as error:
        effect = "Compressed cannot wrap a strategy with aggregate_fit"
        raise missing_error("the legacy API", effect) from error
    return add_legacy_api(cls, Compressed)
