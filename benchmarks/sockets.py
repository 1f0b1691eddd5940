"""The bytes on a client's socket, against the bytes that the ledger counts.

``python -m benchmarks.sockets`` deploys a SuperLink and a SuperNode on this machine's
loopback interface, and trains models that are split into an increasing number of
arrays. It counts the bytes and the HTTP requests of one exchange: the global model on
the downlink and the update on the uplink, or the messages of two neighbours that mix
their models. The SuperNode's background traffic and the client's registration are
excluded. ``--trip 50`` adds 50 ms of round-trip latency. The way ``FedAvg`` is
``uplink=None``, which differs from plain Flower only by cutting arrays above 256 KiB.
"""

import argparse
import json
import sys
import tempfile
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any

from rich.console import Console
from rich.table import Table

from benchmarks.tools.process_monitor import ProcessMonitor, find_processes
from tests.deployment.counting_proxy import HttpRequest, Link
from tests.deployment.federation import Federation, bundle_app

#: The SuperLink endpoints that a SuperNode calls to fetch a message and to reply.
_MESSAGE_ENDPOINTS = {
    *("pull-object", "confirm-message-received", "push-messages", "push-object")
}
APP = Path(__file__).parent / "apps" / "sockets_app.py"


@dataclass(frozen=True)
class Case:
    """A run with one client, or with neighbours that mix their models.

    Attributes
    ----------
    settings : Mapping
        Settings of `Compressed`, or of `Consensus` if there are several nodes.
    """

    settings: Mapping[str, Any] = field(default_factory=dict)
    num_arrays: int = 122
    num_entries: int = 270_000
    num_rounds: int = 1
    num_nodes: int = 1


#: The runs, by their name in the table. The downlink is compressed from round 2 on.
WAYS: Mapping[str, Case] = {
    "FedAvg": Case({"uplink": None}),
    "default": Case(),
    "identity()": Case({"uplink": "identity()"}),
    "ecsq both ways": Case(
        {"uplink": "ecsq(nmse=0.2)", "downlink": "ecsq(nmse=0.2)"}, num_rounds=2
    ),
    "neighbours": Case(
        {"compressor": "topk(fraction=0.05) >> natural()", "gamma": 0.3},
        num_rounds=2,
        num_nodes=2,
    ),
}


@dataclass(frozen=True)
class Exchange:
    """The last message of a run, and its reply.

    Attributes
    ----------
    up, down : int
        Bytes on the client's socket.
    num_requests : int
        Number of HTTP requests.
    seconds_down, seconds_up : float
        Time from the start of the first HTTP request to the end of the last, for the
        message and for the reply.
    processor_seconds : float
        CPU time of the SuperLink and all SuperNodes.
    ledger : Mapping
        Entries of the ledger for that exchange: ``bytes_up`` and ``bytes_down``, and
        its estimates for the sockets, whose names end in ``_socket``.
    """

    up: int
    down: int
    num_requests: int
    seconds_down: float
    seconds_up: float
    processor_seconds: float
    ledger: Mapping[str, int]


def measure(
    cases: Sequence[Case], folder: Path, trip_seconds: float = 0.0
) -> list[Exchange]:
    """Run all cases, and return one client's exchange in the last round of each."""
    found = dict[int, Exchange]()
    for number in sorted({case.num_nodes for case in cases}):
        chosen = [i for i, case in enumerate(cases) if case.num_nodes == number]
        at = folder / f"{number}-nodes"
        at.mkdir()
        exchanges = _deploy([cases[i] for i in chosen], at, trip_seconds)
        found |= zip(chosen, exchanges, strict=True)
    return [found[i] for i in range(len(cases))]


def _deploy(cases: Sequence[Case], folder: Path, trip_seconds: float) -> list[Exchange]:
    """Deploy the app, and run cases that have the same number of nodes."""
    num_nodes = cases[0].num_nodes
    with Federation(folder, num_nodes, network=Link(trip_seconds)) as federation:
        federation.start_nodes()
        asked = folder / "cases.json"
        asked.write_text(json.dumps([asdict(case) for case in cases]), "utf-8")
        programs = "flower-superlink", "flower-supernode"
        processes = find_processes(federation.link.mark, *programs)
        with ProcessMonitor(processes) as monitor:
            config = {"cases": str(asked)}
            federation.start_run(bundle_app(folder / "app", APP, config), config)
            status = federation.wait_for_end()
    if status != "finished:completed":
        raise RuntimeError(federation.read_log())
    all_exchanges = _exchanges(federation.nodes[0].relay.requests)
    found = []
    for case in json.loads((folder / "run").read_text("utf-8")):
        begin, end = case["span"]
        *before, last = (e for e in all_exchanges if begin < e[0].begin < end)
        if before:
            begin = before[-1][-1].end
        seconds = monitor.count_cpu_seconds(begin, end)
        found.append(_totals(last, seconds, case["ledger"]))
    return found


def _exchanges(requests: Sequence[HttpRequest]) -> list[list[HttpRequest]]:
    """Group a SuperNode's HTTP requests by message, each with its reply.

    A poll that finds no message is not followed by a pull of objects, and is ignored.
    """
    found: list[list[HttpRequest]] = []
    asked = None
    for request in requests:
        what = request.path.rpartition("/")[2]
        if what == "pull-messages":
            asked = request
        elif what == "pull-object" and asked is not None:
            found.append([asked, request])
            asked = None
        elif what in _MESSAGE_ENDPOINTS and found:
            found[-1].append(request)
    return found


def _totals(
    requests: Sequence[HttpRequest],
    processor_seconds: float,
    ledger: Mapping[str, int],
) -> Exchange:
    (push,) = (i for i, r in enumerate(requests) if r.path.endswith("push-messages"))
    seconds_down, seconds_up = (
        max(r.end for r in part) - part[0].begin
        for part in (requests[:push], requests[push:])
    )
    return Exchange(
        sum(r.up for r in requests),
        sum(r.down for r in requests),
        len(requests),
        seconds_down,
        seconds_up,
        processor_seconds,
        ledger,
    )


def main(arguments: Sequence[str] | None = None) -> int:
    """Print the table."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.sockets",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument(
        *("--arrays", "-n"),
        type=int,
        nargs="+",
        default=[2, 20, 122, 400],
        help="numbers of arrays into which the model is split",
    )
    parser.add_argument(
        "--entries", type=int, default=270_000, help="number of parameters of the model"
    )
    parser.add_argument(
        "--ways",
        nargs="+",
        choices=WAYS,
        default=["FedAvg", "default"],
        help="setups to measure",
    )
    parser.add_argument(
        "--trip", type=float, default=0.0, help="added round-trip latency in ms"
    )
    options = parser.parse_args(arguments)
    rows = [(n, way) for n in options.arrays for way in options.ways]
    cases = [
        replace(WAYS[way], num_arrays=n, num_entries=options.entries) for n, way in rows
    ]
    with tempfile.TemporaryDirectory() as folder:
        found = measure(cases, Path(folder), options.trip / 1000)
    table = Table(
        *("Arrays", "Setup", "Up kB\nsocket", "Up kB\nledger", "Down kB\nsocket"),
        *("Down kB\nledger", "HTTP\ncalls", "Down\n(s)", "Up\n(s)", "CPU\n(s)"),
        title="One exchange on a client's socket",
        padding=0,
        show_edge=False,
    )
    for (n, way), e in zip(rows, found, strict=True):
        sizes = e.up, e.ledger["bytes_up"], e.down, e.ledger["bytes_down"]
        times = e.seconds_down, e.seconds_up, e.processor_seconds
        table.add_row(
            str(n),
            way,
            *(f"{size / 1000:,.1f}" for size in sizes),
            str(e.num_requests),
            *(f"{seconds:.2f}" for seconds in times),
        )
    Console().print(table)
    return 0


if __name__ == "__main__":
    sys.exit(main())
