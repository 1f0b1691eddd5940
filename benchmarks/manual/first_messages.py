"""Error, size and accuracy of first messages; see `tasks.pretrained_cnns`."""

import logging
from contextlib import ExitStack

from .. import federation
from ..tasks.pretrained_cnns import NETWORKS, measure_first_copy, train_fleet
from .policy import Setup
from .results import (
    SEEDS,
    TIMES,
    Benchmark,
    Figures,
    Results,
    format_mean,
    format_table,
)

METHODS: dict[str, federation.Settings] = {
    "default": {},
    "precise": {"preset": "precise"},
}
FLEET, _PLAIN = "fleet", "plain"


def measure(task: str, method: str, seed: int = 0) -> Figures:
    """Return the figures of the fleet, or of the network that ``task`` names."""
    with ExitStack() as stack:
        logging.disable(logging.WARNING)
        stack.callback(logging.disable, logging.NOTSET)
        if task == FLEET:
            return train_fleet("MobileNetV3-small", METHODS.get(method), seed)
        return measure_first_copy(task, METHODS[method])


def describe(task: str, method: str, seed: int = 0) -> Setup | None:
    """Return the setup of a run."""
    if method == _PLAIN:
        return None
    return Setup(METHODS[method], has_absences=task == FLEET)


def list_gaps(results: Results, side: str, method: str) -> list[float]:
    """Return the accuracy of "server" or "client" minus plain Flower's, by seed."""
    return results.subtract(side, {"method": method}, {"method": _PLAIN}, task=FLEET)


def _format_first_copy(results: Results, network: str, method: str) -> str:
    error = results.average("error", task=network, method=method)
    bits = results.average("bits", task=network, method=method)
    return f"{error:.2g} at {bits:.1f} bits"


def _format_fleet(results: Results, method: str) -> list[str]:
    sides = {"method": _PLAIN}, {"method": method}
    return [
        method,
        format_mean(list_gaps(results, "server", method), "+.2f"),
        format_mean(list_gaps(results, "client", method), "+.2f"),
        f"{results.divide(('up', 'down'), *sides, task=FLEET):.1f}{TIMES}",
    ]


def tabulate(results: Results) -> str:
    """Return a table of the first copies, and one of the fleet."""
    copies = format_table(
        ("Error of the logits", *METHODS),
        ([x, *(_format_first_copy(results, x, m) for m in METHODS)] for x in NETWORKS),
    )
    plain = results.average("server", task=FLEET, method=_PLAIN)
    title = f"Fleet (plain Flower: {plain:.1f}%)"
    fleet = format_table(
        (title, "Server (pp)", "Client (pp)", "Total ratio"),
        (_format_fleet(results, method) for method in METHODS),
    )
    return f"{copies}\n{fleet}"


PRETRAINED_CNNS = Benchmark(
    measure,
    [
        *({"task": x, "method": method} for x in NETWORKS for method in METHODS),
        *(
            {"task": FLEET, "method": method, "seed": seed}
            for seed in SEEDS[:3]
            for method in (_PLAIN, *METHODS)
        ),
    ],
    tabulate,
    describe=describe,
)
