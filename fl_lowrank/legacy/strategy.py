"""The legacy ``Strategy`` methods of `Compressed`."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import cache
from logging import INFO
from typing import TYPE_CHECKING, Any, NoReturn

from flwr.common import Parameters
from flwr.server.strategy import Strategy

from ..errors import SettingError
from ..flower.internals import NUMPY, log
from .arrays import to_tensors
from .calls import Calls
from .stack import calling_methods

if TYPE_CHECKING:
    from strategies.ledger import Purpose
    from strategies.run import Run

#: Members of `Compressed` that yield to an inner strategy's attribute of the same name.
_SHARED_NAMES = frozenset(("evict", "ledger", "start", "summary"))


class LegacyStrategy(Strategy):
    """A mixin that makes `Compressed` a strategy of the legacy API.

    Each method passes its arguments on exactly as it got them, because custom
    strategies and servers rename arguments and add others.
    """

    inner: Any
    #: The arguments of `add_legacy_api` that have created the class.
    _origin: tuple[type, type]
    _new_run: Callable[[], Run]
    _current_run: Run | None
    _calls: Calls | None = None
    #: The last round in the checkpoint from which the run has resumed.
    _resumed_round = 0

    def initialize_parameters(self, *args: Any, **kwargs: Any) -> Any:
        """Start a run; return the initial model, or the one in the checkpoint."""
        initial = self.inner.initialize_parameters(*args, **kwargs)
        calls = self._start_run(initial)
        if not self._resumed_round or not calls.run.progress.arrays:
            return initial
        resumed = Parameters(to_tensors(calls.run.progress.arrays), NUMPY)
        layer = self.inner
        while layer is not None:  # FedAvgM keeps the current model in this attribute
            if isinstance(getattr(layer, "initial_parameters", None), Parameters):
                layer.initial_parameters = resumed
            layer = getattr(layer, "strategy", None)
        return resumed

    def configure_fit(self, *args: Any, **kwargs: Any) -> Any:
        """Let the inner strategy sample clients, and compress its instructions."""
        _reject_secure_aggregation()
        return self._configure("train", self.inner.configure_fit, args, kwargs)

    def configure_evaluate(self, *args: Any, **kwargs: Any) -> Any:
        """Let the inner strategy sample clients, and compress its instructions."""
        return self._configure("evaluate", self.inner.configure_evaluate, args, kwargs)

    def aggregate_fit(self, *args: Any, **kwargs: Any) -> Any:
        """Decompress the results, aggregate them, and write the checkpoint."""
        calls = self._decompress(args, kwargs)
        aggregated = self.inner.aggregate_fit(*args, **kwargs)
        run = calls.run
        run.progress.round = _argument(args, kwargs, 0, "server_round") or 0
        if run.settings.checkpoint is not None:
            model = aggregated[0] if isinstance(aggregated, tuple) else aggregated
            run.progress.arrays = calls.read_model(model) or run.progress.arrays
            run.save_checkpoint()
        log(INFO, "Compressed: %s", run.state.ledger.summary())
        return aggregated

    def aggregate_evaluate(self, *args: Any, **kwargs: Any) -> Any:
        """Let the inner strategy aggregate the clients' evaluations."""
        self._decompress(args, kwargs)
        return self.inner.aggregate_evaluate(*args, **kwargs)

    def evaluate(self, *args: Any, **kwargs: Any) -> Any:
        """Let the inner strategy evaluate the global model on the server."""
        if self._calls is not None:  # the initial model may have come from a client
            self._calls.note_global_model(_argument(args, kwargs, 1, "parameters"))
        if self._is_done("evaluate", _argument(args, kwargs, 0, "server_round") or 0):
            return None
        return self.inner.evaluate(*args, **kwargs)

    def start(self, *args: Any, **kwargs: Any) -> NoReturn:
        """Raise `SettingError`: only strategies of the Message API have ``start``."""
        msg = (
            "Compressed: start() needs a strategy from flwr.serverapp.strategy, found "
            f"the legacy strategy {type(self.inner).__name__}; pass this strategy to "
            "start_server, start_simulation or ServerAppComponents instead"
        )
        raise SettingError(msg)

    def _start_run(self, initial: Any) -> Calls:
        """Create the state of a run, and restore the checkpoint if there is one."""
        self._current_run = run = self._new_run()
        self._calls = calls = Calls(run)
        calls.note_global_model(initial)
        model, saved = calls.read_model(initial), run.progress.arrays
        self._resumed_round = run.progress.round
        # A new run begins with its first instruction, which may hold further arrays.
        if saved:
            calls.namer.remember(saved)
            calls.begin(model or saved)
        elif model:
            run.record_initial_model(model)
        if self._resumed_round:
            text = "Compressed: resuming; rounds 1 to %s are skipped"
            log(INFO, text, self._resumed_round)
        run.save_checkpoint()  # so that no request ID is ever used twice
        return calls

    def _is_done(self, purpose: Purpose, round_: int) -> bool:
        """Return whether the checkpoint covers a step; Flower always starts at 1."""
        return 0 < self._resumed_round >= round_ + (purpose == "evaluate")

    def _configure(
        self,
        purpose: Purpose,
        configure: Callable[..., Any],
        args: Sequence[Any],
        kwargs: Mapping[str, Any],
    ) -> Any:
        round_ = _argument(args, kwargs, 0, "server_round") or 0
        parameters = _argument(args, kwargs, 1, "parameters")
        calls = self._calls or self._start_run(parameters)
        if self._is_done(purpose, round_):
            return []
        instructions = configure(*args, **kwargs)
        if not instructions:
            return instructions
        if calls.run.settings.checkpoint is not None:  # for a round without a result
            calls.run.progress.arrays = calls.read_model(parameters)
        clients = _argument(args, kwargs, 2, "client_manager")
        return calls.compress(instructions, purpose, round_, clients)

    def _decompress(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Calls:
        calls = self._calls or self._start_run(None)
        results = _argument(args, kwargs, 1, "results")
        failures = _argument(args, kwargs, 2, "failures")
        lists = (x if isinstance(x, list) else [] for x in (results, failures))
        calls.decompress(*lists)
        return calls

    # The wrapper stands in for the inner strategy wherever an app looks at it.

    @property  # type: ignore[misc]  # read-only: custom servers call isinstance()
    def __class__(self) -> type:
        return self.inner.__class__ if "inner" in vars(self) else type(self)

    def __getattribute__(self, name: str) -> Any:
        if name in _SHARED_NAMES and hasattr(self.inner, name):
            return getattr(self.inner, name)
        return object.__getattribute__(self, name)

    def __getattr__(self, name: str) -> Any:
        """Return an attribute of the inner strategy, or else a setting."""
        if name != "inner" and not name.startswith("__") and hasattr(self.inner, name):
            return getattr(self.inner, name)
        return super().__getattr__(name)  # type: ignore[misc]  # that of Compressed

    def __setattr__(self, name: str, value: Any) -> None:
        """Set an attribute on the inner strategy, whose methods may read it."""
        is_own = name in vars(self) or hasattr(type(self), name)
        is_own = is_own and name not in _SHARED_NAMES
        if vars(self).get("_is_initialized") and not is_own:
            setattr(self.inner, name, value)
        else:
            object.__setattr__(self, name, value)

    def __repr__(self) -> str:
        return f"Compressed({self.inner!r})"

    def __reduce_ex__(self, protocol: object) -> tuple[Any, ...]:
        """Pickle the settings without the run, as Ray does with a closure."""
        state = vars(self) | {"_calls": None, "_current_run": None}
        return _new_wrapper, self._origin, state


@cache
def add_legacy_api(cls: type, compressed: type) -> type:
    """Return a subclass of ``cls``, which is `Compressed` or an app's subclass of it.

    The legacy methods replace those of ``compressed``, but not the app's own.
    """
    bases: tuple[type, type] = LegacyStrategy, cls
    if cls is not compressed:
        bases = cls, add_legacy_api(compressed, compressed)
    members = {"__module__": cls.__module__, "_origin": (cls, compressed)}
    return type(cls.__name__, bases, members)


def _new_wrapper(cls: type, compressed: type) -> object:
    return object.__new__(add_legacy_api(cls, compressed))


def _argument(args: Sequence[Any], kwargs: Mapping[str, Any], i: int, name: str) -> Any:
    """Return the argument at position ``i`` or with this name; None if it is absent."""
    return args[i] if i < len(args) else kwargs.get(name)


def _reject_secure_aggregation() -> None:
    """Raise `SettingError` if a secure aggregation workflow is calling."""
    for caller, _ in calling_methods():
        if any(cls.__name__ == "SecAggPlusWorkflow" for cls in type(caller).__mro__):
            msg = (
                "Compressed: SecAgg and SecAgg+ are not supported, because masked "
                "updates can only be summed uncompressed; remove either "
                f"Compressed(...) or {type(caller).__name__}"
            )
            raise SettingError(msg)
