"""What is observed in one run of an app."""

from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from numbers import Real
from typing import Any

from fl_lowrank.errors import CompressionError

#: The name of the runs without compression.
PLAIN = "plain Flower"
#: The name of the runs that differ from plain Flower only by rounding.
CONTROL = "noise control"
#: The settings that select compressors, with their defaults.
DEFAULTS = {"uplink": "auto", "downlink": "auto", "preset": "default"}
#: Where a metric is computed; the first word of its name.
SOURCES = ("server", "evaluate", "train")
#: What Flower adds on the network to a message with one array, and to its reply.
_USUAL_OVERHEAD = 11_000


class AppError(CompressionError):
    """An app cannot be loaded, or fails with plain Flower."""


@dataclass
class Call:
    """A message and its reply.

    ``seconds`` is the CPU time of the client's compression, and ``weight`` its number
    of examples. ``kind`` is the message type, or ``"registration"``. ``duration`` is
    the time in seconds that the client's app has taken. ``overhead`` estimates the
    bytes that Flower adds to both messages in a deployment. ``array_bytes`` is the part
    of ``bytes_up`` that the reply's arrays take.
    """

    round: int
    client: int
    kind: str
    bytes_down: int = 0
    bytes_up: int = 0
    seconds: float = 0.0
    weight: float = 1.0
    metrics: dict[str, float] = field(default_factory=dict)
    failure: str = ""
    duration: float = 0.0
    overhead: int = _USUAL_OVERHEAD
    array_bytes: int = 0

    @property
    def key(self) -> tuple[int, int, str]:
        """The round, client and kind, which find this call in a paired run."""
        return self.round, self.client, self.kind

    @property
    def is_refused(self) -> bool:
        """Whether the mod has refused the request, which the server may send again."""
        return "CompressionMod: " in self.failure


@dataclass
class RunRecord:
    """The observations of one run.

    Attributes
    ----------
    calls : list
        Each message with its round, client, bytes, and the metrics of its reply.
    reported : dict
        The metrics that the server has computed or aggregated, by name and round.
    seconds : dict
        CPU time of the app's training and evaluation (``"app"``), of the clients'
        compression (``"mod"``), and of the rest (``"server"``).
    checksum : int
        Covers the arrays of all messages, to tell whether two runs are identical.
    arrays, num_rejected, warnings
        The rows of ``Ledger.arrays``, and the rejected updates and warnings of the log.
    has_mod, own_settings
        Whether the app's clients compress already, and the compressors that its server
        selects, if it does.
    has_own_loop : bool
        Whether the app needs ``CompressedGrid``, since no single strategy runs it.
    error : str
        Why the run has ended early, if it has.
    client_errors : list
        The tracebacks of the exceptions that clients have raised.
    num_clients, num_federations : int
        The number of clients, and how often the app has started a server with them.
    has_client_app, has_wrapper : bool
        Whether a ClientApp exists that can take a mod, and whether the server has run
        ``Compressed`` or ``CompressedGrid``.
    caught_exception : str
        The class of the exception that has ended a federation, if the script caught it.
    late_error : str
        The type and text of an exception after the last round, which spoils no result.
    is_legacy : bool
        Whether the server has a strategy of the legacy API.
    auto_is_f16 : bool
        Whether ``"auto"`` has meant ``f16()``; only in the records of release 0.14.
    auto_is_lossless : bool
        Whether ``"auto"`` was lossless, as for a small model in float64.
    is_model_constant : bool
        Whether the app has a global model that training has never changed.
    omits_moments : bool
        Whether a plain run has turned off the app's exchange of optimizer moments.
    """

    calls: list[Call] = field(default_factory=list, repr=False)
    reported: dict[str, dict[int, float]] = field(default_factory=dict, repr=False)
    seconds: dict[str, float] = field(default_factory=dict)
    checksum: int = 0
    arrays: list[dict[str, Any]] = field(default_factory=list, repr=False)
    num_rejected: int = 0
    warnings: list[str] = field(default_factory=list)
    has_mod: bool = False
    own_settings: dict[str, str] = field(default_factory=dict)
    has_own_loop: bool = False
    error: str = ""
    client_errors: list[str] = field(default_factory=list, repr=False)
    num_clients: int = 0
    num_federations: int = 0
    has_client_app: bool = True
    has_wrapper: bool = False
    caught_exception: str = ""
    is_legacy: bool = False
    late_error: str = ""
    auto_is_f16: bool = False
    auto_is_lossless: bool = False
    is_model_constant: bool = False
    omits_moments: bool = False

    @property
    def num_rounds(self) -> int:
        """The number of training rounds."""
        return self.calls[-1].round if self.calls else 0

    @property
    def failures(self) -> list[str]:
        """The reason of each reply that reports an error."""
        return [call.failure for call in self.calls if call.failure]

    @property
    def update_sizes(self) -> list[int]:
        """The bytes of the arrays in each training reply that has any."""
        calls = (call for call in self.calls if call.kind.startswith("train"))
        return [call.array_bytes for call in calls if call.array_bytes]

    @cached_property
    def curves(self) -> dict[str, dict[int, float]]:
        """The result of `compute_curves` for a finished run."""
        return self.compute_curves()

    def report(self, source: str, round_: int, metrics: Mapping[str, Any]) -> None:
        """Record metrics of the server."""
        for name, value in select_numbers(source, metrics).items():
            self.reported.setdefault(name, {})[round_] = value

    def compute_curves(self) -> dict[str, dict[int, float]]:
        """Return each metric by round.

        A metric that the server does not aggregate is averaged over the clients.
        """
        groups = defaultdict[tuple[str, int], dict[int, Call]](dict)
        for call in self.calls:
            for name in call.metrics:
                groups[name, call.round][call.client] = call
        curves = defaultdict[str, dict[int, float]](dict)
        for (name, round_), calls in groups.items():
            if weight := sum(call.weight for call in calls.values()):
                total = sum(call.weight * call.metrics[name] for call in calls.values())
                curves[name][round_] = total / weight
        return {**curves, **self.reported}

    def count_bytes(self, after_round: int = -1) -> int:
        """Return the bytes of both directions, in the rounds after the given one."""
        calls = (call for call in self.calls if call.round > after_round)
        return sum(call.bytes_up + call.bytes_down for call in calls)

    def sum_slowest(self, cost: str) -> float:
        """Sum a field of `Call` as if the clients of each round worked in parallel."""
        largest = defaultdict[tuple[int, str], float](float)
        for call in self.calls:
            step = call.round, call.kind
            largest[step] = max(largest[step], getattr(call, cost))
        return sum(largest.values())

    def list_participants(self) -> set[tuple[int, int, str]]:
        """Return the round, client and type of each message of the app."""
        calls = (call for call in self.calls if call.kind != "registration")
        return {call.key for call in calls}


def compute_message_bytes(runs: Iterable[RunRecord]) -> float:
    """Return the bytes of a client's mean update in some runs; 0 for none."""
    sizes = [size for run in runs for size in run.update_sizes]
    return sum(sizes) / len(sizes) if sizes else 0.0


def select_numbers(source: str, metrics: Mapping[str, Any]) -> dict[str, float]:
    """Return the scalar metrics, with their source in front of their names."""
    numbers = {}
    for name, value in metrics.items():
        if getattr(value, "shape", None) == () and hasattr(value, "item"):
            value = value.item()
        is_flag = isinstance(value, bool)
        if isinstance(value, Real) and not is_flag:
            numbers[f"{source} {name}"] = float(value)
    return numbers
