"""The parts of a paired run that concern Flower's legacy API."""

import concurrent.futures
from collections.abc import Callable, Mapping
from functools import partial
from inspect import getattr_static, isfunction
from typing import Any

from flwr.app import Context
from flwr.common import Parameters
from flwr.server import (
    History,
    LegacyContext,
    Server,
    ServerAppComponents,
    ServerConfig,
    SimpleClientManager,
)
from flwr.server.compat.grid_client_proxy import GridClientProxy
from flwr.server.server import init_defaults, run_fl
from flwr.server.workflow import DefaultWorkflow
from flwr.serverapp import ServerApp

from fl_lowrank.strategies import Compressed

from ..record import AppError
from .failures import describe_error
from .grid import TOO_FEW_CLIENTS, PairedGrid
from .patches import Patches, wrap_function
from .recorder import Recorder

_HISTORY_SOURCES = {
    "add_loss_centralized": "server",
    "add_metrics_centralized": "server",
    "add_loss_distributed": "evaluate",
    "add_metrics_distributed": "evaluate",
    "add_metrics_distributed_fit": "train",
}
#: An app that waits for clients for fewer seconds than this can do without them.
_LONG_WAIT = 3600


def create_server_app(build_strategy: Callable[[], Any], num_rounds: int) -> ServerApp:
    """Return a ServerApp that runs a legacy strategy."""

    def server_fn(context: Context) -> ServerAppComponents:
        if not hasattr(strategy := build_strategy(), "aggregate_fit"):
            raise AppError(
                "expected a function that returns a strategy of flwr.server.strategy, "
                f"found a {type(strategy).__name__}; otherwise pass a ServerApp"
            )
        return ServerAppComponents(strategy=strategy, config=ServerConfig(num_rounds))

    return ServerApp(server_fn=server_fn)


def run_server(grid: PairedGrid, arguments: Mapping[str, Any]) -> History:
    """Run the server that a script passes to `start_server` or `start_simulation`."""
    names = "server", "config", "strategy", "client_manager"
    server, config = init_defaults(**{name: arguments.get(name) for name in names})
    for index, node in enumerate(grid.node_ids):
        proxy = GridClientProxy(node, grid, grid.run.run_id)
        vars(proxy)["partition_id"] = index  # as the proxies of a simulation have
        server.client_manager().register(proxy)
    return run_fl(server, config)


def pair_legacy_api(
    patches: Patches, recorder: Recorder, wrap_strategy: Callable[[Any], Any]
) -> Callable[[object, str, Callable[..., Any]], Callable[..., Any]]:
    """Wrap the strategy of every server and workflow, and call clients in order.

    Returns the ``wrap_legacy_method`` of `ServerOverrides`, which observes the methods
    of a `Compressed`. Those of any other strategy are replaced.
    """
    wrappers: dict[int, Any] = {}
    record = recorder.record

    def get_strategy(owner: object) -> Any:
        if "strategy" not in vars(owner):
            raise AttributeError("strategy")
        if not hasattr(strategy := vars(owner)["strategy"], "aggregate_fit"):
            return strategy
        if id(strategy) not in wrappers:
            record.is_legacy = True
            wrapper = wrap_strategy(strategy)
            wrappers[id(strategy)] = wrappers[id(wrapper)] = wrapper
            if not isinstance(wrapper, Compressed):
                intercept_methods(type(wrapper))
        return wrappers[id(strategy)]

    def intercept_methods(cls: type) -> None:
        for name, handler in handlers.items():
            if isfunction(getattr_static(cls, name, None)):
                patches.intercept(cls, name, handler)

    def wrap_method(
        wrapper: object, name: str, method: Callable[..., Any]
    ) -> Callable[..., Any]:
        if id(wrapper) not in wrappers:  # no server calls this strategy
            return method
        return wrap_function(method, handlers[name])

    def set_strategy(owner: object, strategy: object) -> None:
        vars(owner)["strategy"] = strategy

    def configure_fit(method: Any, /, *args: Any, **kwargs: Any) -> Any:
        recorder.end_round()
        return method(*args, **kwargs)

    def evaluate(method: Any, /, *args: Any, **kwargs: Any) -> Any:
        with recorder.charge("app"):
            for parameters in (*args, *kwargs.values()):
                if isinstance(parameters, Parameters):
                    recorder.add_evaluated_model(parameters.tensors)
            result = method(*args, **kwargs)
        match result:  # a custom server may keep no History
            case (loss, dict(metrics)):
                record.report("server", record.num_rounds, {"loss": loss} | metrics)
        return result

    def add_to_history(source: str, method: Any, *args: Any, **kwargs: Any) -> None:
        method(*args, **kwargs)
        value = kwargs.get("metrics", kwargs.get("loss", args[-1]))
        metrics = value if isinstance(value, dict) else {"loss": value}
        record.report(source, record.num_rounds, metrics)

    def call_proxy(method: Any, /, *args: Any, **kwargs: Any) -> Any:
        count = len(record.calls)
        try:
            return method(*args, **kwargs)
        except Exception as error:
            if len(record.calls) == count:  # Flower only counts it as a failure
                text = f"The request could not be sent:\n{describe_error(error)}"
                record.client_errors.append(text)
            raise

    def run_all_rounds(method: Any, /, *args: Any, **kwargs: Any) -> Any:
        result = method(*args, **kwargs)
        recorder.has_ended = True
        return result

    patches.intercept(Server, "fit", run_all_rounds)
    patches.intercept(DefaultWorkflow, "__call__", run_all_rounds)
    handlers = {"configure_fit": configure_fit, "evaluate": evaluate}
    for name in ("fit", "evaluate"):
        patches.intercept(GridClientProxy, name, call_proxy)
    # Properties also cover subclasses that set these attributes themselves.
    for owner in (Server, LegacyContext):
        patches.replace(owner, "strategy", property(get_strategy, set_strategy))
    patches.replace(Server, "max_workers", property(lambda _: 1, lambda *_: None))
    for name, source in _HISTORY_SOURCES.items():
        patches.intercept(History, name, partial(add_to_history, source))
    patches.intercept(SimpleClientManager, "wait_for", _check_num_clients)
    patches.intercept(concurrent.futures, "wait", _sort_results)
    return wrap_method


def _check_num_clients(
    wait: Any, manager: Any, num_clients: int, timeout: float | None = None
) -> bool:
    """Replace the wait for more clients, since none will connect."""
    count: int = manager.num_available()
    if count < num_clients and (timeout is None or timeout >= _LONG_WAIT):
        raise AppError(TOO_FEW_CLIENTS.format(num_clients, count))
    return count >= num_clients


def _sort_results(wait: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Order finished calls by client, since the order changes the rounding of a sum.

    Flower collects them in a set, and so do the servers that have copied its code.
    """

    def find_client(future: concurrent.futures.Future[Any]) -> str:
        match future.cancelled() or future.exception() or future.result():
            case tuple((proxy, *_)):
                return str(getattr(proxy, "cid", ""))
        return ""

    futures = wait(*args, **kwargs)
    if not any(map(find_client, futures.done)):
        return futures
    ordered = dict.fromkeys(sorted(futures.done, key=find_client))
    return futures._replace(done=ordered.keys())
