"""What the initial model has cost, and how to avoid that; for the log and compare."""

from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from statistics import median
from typing import Any, NamedTuple

from fl_lowrank.downlink.precision import START_RATIO
from fl_lowrank.plan.rules import Reason

from ..ledger import Entry

#: Above this share of all bytes, the initial model is worth a change to the app.
NOTABLE_SHARE = 1 / 3
_IMPORT = "from fl_lowrank import build_initial_model"
_CALL = "build_initial_model(Net, seed=0)"
_ARGUMENT = f"initial_arrays=lambda: {_CALL}"


class InitialCost(NamedTuple):
    """The bytes of the initial model: from a client, and to all, with refinements."""

    up: int
    down: int

    @property
    def total(self) -> int:
        """The bytes of both directions."""
        return self.up + self.down


def list_advised_lines(
    *, is_legacy: bool, has_mod: bool | None, is_secure: bool = False
) -> list[str]:
    """Return the code with which the server and the clients build the initial model.

    ``has_mod`` is None if the clients may have either the mod or the wrapper. The mod
    then comes first, since it makes the wrapper's arguments ineffective.
    """
    server = [
        "from flwr.app import ArrayRecord",
        f"model = {_CALL}",
        "arrays = ArrayRecord(model.state_dict())  # Keras: model.get_weights()",
        "result = strategy.start(grid, arrays, num_rounds)",
    ]
    if is_legacy:
        server = [
            "from flwr.common import ndarrays_to_parameters",
            f"model = {_CALL}",
            "# With Keras: weights = model.get_weights()",
            "weights = [x.numpy() for x in model.state_dict().values()]",
            "parameters = ndarrays_to_parameters(weights)",
            "strategy = Compressed(FedAvg(initial_parameters=parameters))",
        ]
    mod = f"mod = CompressionMod({_ARGUMENT})"
    wrapper = f"client = CompressedClient(client, {_ARGUMENT})"
    if has_mod or is_secure:
        mods = "mod, secaggplus_mod" if is_secure else "mod"
        app = f"app = ClientApp({'client_fn, ' if is_legacy else ''}mods=[{mods}])"
        client = [mod, app]
    elif has_mod is None:
        client = [
            "# If the ClientApp's mods include CompressionMod, replace it by this one:",
            mod,
            "# Otherwise, wrap the client:",
            wrapper,
        ]
    else:
        client = [wrapper]
    return [
        "# Both ends need the same seed, and a sweep over seeds must vary it.",
        "# On the server. Net stands for what builds or loads your model.",
        _IMPORT,
        *server,
        "# On the clients, which still train a model of their own.",
        _IMPORT,
        *client,
    ]


def estimate_initial_cost(
    entries: Sequence[Entry], rows: Sequence[dict[str, Any]]
) -> InitialCost:
    """Estimate the bytes that a run saves if all its parties have the initial model.

    A client's second model also corrects the rounding of its first one, and so exceeds
    a usual delta. That excess counts as the refinement. The ``rows`` of
    `Ledger.arrays`, if any, tell which first messages were deltas already.
    """
    replies = [x for x in entries if x.direction == "up"]
    downloads = _list_downloads(entries)
    if rows:
        upload = _count_initial_bytes(rows, "up")
        first = _count_initial_bytes(rows, "down")
    else:
        upload = sum(x.size_bytes for x in replies if x.round == 0)
        first = sum(sizes[0] for sizes in downloads)
    updates = [x.size_bytes for x in replies if x.purpose == "train"]
    usual = _estimate_usual_delta(downloads, updates)
    excess = sum(max(sizes[1] - usual, 0) for sizes in downloads if len(sizes) > 1)
    # Together, both messages take at most the bytes of the uncompressed arrays.
    return InitialCost(upload, round(min(first + excess, first / START_RATIO)))


def _count_initial_bytes(rows: Iterable[dict[str, Any]], direction: str) -> int:
    kind = direction, Reason.INITIAL
    return sum(x["bytes"] for x in rows if (x["direction"], x["reason"]) == kind)


def _list_downloads(entries: Iterable[Entry]) -> list[list[int]]:
    """Return for each client the bytes of each global model that it was sent."""
    sizes = defaultdict[str, Counter[int]](Counter)
    for entry in entries:
        if entry.direction == "down" and entry.size_bytes:
            # A round trains the model that the previous round has evaluated.
            version = entry.round - 1 if entry.purpose == "train" else entry.round
            sizes[entry.client][version] += entry.size_bytes
    return [list(by_version.values()) for by_version in sizes.values()]


def _estimate_usual_delta(downloads: list[list[int]], updates: list[int]) -> float:
    """Return the size of a client's third model; in a shorter run, of an update."""
    thirds = [sizes[2] for sizes in downloads if len(sizes) > 2]
    return median(thirds or updates or [0])
