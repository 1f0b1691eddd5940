"""Where `fl_lowrank.compare` changes and observes the server of an unchanged app."""

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from .ledger import Ledger
    from .reporting.formatting import Traffic


@dataclass(frozen=True)
class ServerOverrides:
    """Applies to all strategies and Grid wrappers. The defaults change nothing.

    Attributes
    ----------
    clock : callable
        Returns the time with which the deadlines of requests in flight are compared.
    seeds_sampling : bool
        Whether the setting ``seed`` decides which clients are sampled.
    adjust_arguments : callable
        Takes the arguments of a wrapper, and returns those to parse as its settings.
    on_run : callable
        Gets the wrapper's name and the ledger of each new run.
    on_decentralised_start : callable
        Gets each decentralized strategy before its training, and may raise.
    wrap_legacy_method : callable
        Takes a wrapper of the legacy API, the name ``configure_fit`` or ``evaluate``,
        and that method. Returns the function to call instead.
    on_auto_change : callable
        Gets True when ``"auto"`` becomes lossless in a run, and False when the
        run returns to its preset.
    initial_model_option : str
        The app's own option with which clients build the initial model. If there is
        one, the log advises that option instead of code.
    count_traffic : callable, optional
        Takes a ledger, and returns the bytes on which the log's ratios rest. It is for
        an app whose messages hold more than an ordinary app would send.
    """

    clock: Callable[[], float] = lambda: time.time()
    seeds_sampling: bool = True
    adjust_arguments: Callable[[dict[str, Any]], dict[str, Any]] = lambda given: given
    on_run: Callable[[str, Ledger], None] = lambda who, ledger: None
    on_decentralised_start: Callable[[object], None] = lambda strategy: None
    wrap_legacy_method: Callable[
        [object, str, Callable[..., Any]], Callable[..., Any]
    ] = lambda wrapper, name, method: method
    on_auto_change: Callable[[bool], None] = lambda is_lossless: None
    initial_model_option: str = ""
    count_traffic: Callable[[Ledger], Traffic] | None = None


#: Not a context variable, since Flower and the app start threads of their own.
active = ServerOverrides()


@contextmanager
def activate(overrides: ServerOverrides) -> Iterator[None]:
    """Apply the overrides in the whole process until the context ends."""
    global active
    previous, active = active, overrides
    try:
        yield
    finally:
        active = previous
