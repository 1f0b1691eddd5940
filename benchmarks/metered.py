"""What a metered link carries beside the arrays: Flower's polling and overhead.

The command deploys a SuperLink and a SuperNode with TLS on this machine's loopback
interface, and counts the bytes on the node's sockets, without TCP and IP headers. It
first leaves the node idle. The overhead of an exchange is what a further round adds to
a run, without its arrays and without the polling in that time.
"""

import argparse
import json
import tempfile
import time
from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path
from typing import NamedTuple

from tests.deployment.certificates import create_tls_options
from tests.deployment.federation import Federation, bundle_app

from .sockets import APP, Case

_SECONDS_PER_DAY = 24 * 3600
_SETTLING_SECONDS = 5  # after the node has connected


class Overhead(NamedTuple):
    """Bytes of both directions that no limit covers."""

    per_day: float
    per_exchange: float


def measure(folder: Path, idle_seconds: float, num_exchanges: int) -> Overhead:
    """Deploy one node, and measure its idle traffic and then some exchanges."""
    # The first run also fetches the app. The other two differ only in their rounds.
    lengths = 1, 1, 1 + num_exchanges
    cases = [Case(num_arrays=2, num_entries=10_000, num_rounds=n) for n in lengths]
    asked = folder / "cases.json"
    asked.write_text(json.dumps([asdict(case) for case in cases]), "utf-8")
    config = {"cases": str(asked)}
    with Federation(folder, 1, **create_tls_options(folder)) as federation:
        federation.start_nodes()
        relay = federation.nodes[0].relay
        time.sleep(_SETTLING_SECONDS)
        before = relay.traffic()
        time.sleep(idle_seconds)
        idle = relay.traffic().since(before)
        federation.start_run(bundle_app(folder / "app", APP, config), config)
        if federation.wait_for_end() != "finished:completed":
            raise RuntimeError(federation.read_log())
    per_second = (idle.up + idle.down) / idle.seconds
    overheads = []
    for run in json.loads((folder / "run").read_text("utf-8")):
        begin, end = run["span"]
        total = sum(r.up + r.down for r in relay.requests if begin < r.begin < end)
        overheads.append(total - run["array_bytes"] - per_second * (end - begin))
    _, short, long = overheads
    return Overhead(per_second * _SECONDS_PER_DAY, (long - short) / num_exchanges)


def main(arguments: Sequence[str] | None = None) -> int:
    """Print both figures."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.metered", description=__doc__
    )
    add = parser.add_argument
    add("--idle", type=float, default=120.0, help="seconds (default: %(default)s)")
    add("--exchanges", type=int, default=8, help="to average (default: %(default)s)")
    options = parser.parse_args(arguments)
    with tempfile.TemporaryDirectory() as folder:
        found = measure(Path(folder), options.idle, options.exchanges)
    print(f"An idle SuperNode: {found.per_day / 1e6:.1f} MB per day")
    print(f"Each message with its reply: {found.per_exchange / 1e3:.1f} kB")
    return 0


if __name__ == "__main__":
    raise SystemExit(main())
