"""What many replies cost a SuperLink with a database, in small and in large chunks.

``python -m benchmarks.replies`` deploys a SuperLink with TLS and SQLite on this
machine. One SuperNode stands in for a fleet: it sends all replies, one after the other,
over an unlimited link. The CPU time is that of the SuperLink, and includes the requests
and the ServerApp's downloads. Most of the wall time goes into starting the ClientApp
for each request, so only its difference between the rows matters. The machine must
otherwise be idle.
"""

import argparse
import json
import os
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple
from unittest.mock import patch

from rich.console import Console
from rich.table import Table

from benchmarks.tools.process_monitor import ProcessMonitor, find_processes
from fl_lowrank.flower.chunks import CHUNK_VARIABLE, MAX_CHUNK_BYTES
from tests.deployment.certificates import create_tls_options
from tests.deployment.federation import Federation, bundle_app

#: The environment of both ends, by the label of its row.
WAYS = {"large": {CHUNK_VARIABLE: str(MAX_CHUNK_BYTES)}, "small (default)": {}}
#: Only requests that carry arrays are larger than this.
_MIN_UPLOAD_BYTES = 20_000


class Cost(NamedTuple):
    """What all replies together have cost the SuperLink."""

    num_uploads: int
    seconds: float
    cpu_seconds: float


def measure(num_replies: int, reply_bytes: int, folder: Path) -> Cost:
    """Deploy the app in an empty folder, and collect the replies."""
    config = {"replies": num_replies, "bytes": reply_bytes}
    source = Path(__file__).parent / "apps" / "replies_app.py"
    app = bundle_app(folder / "app", source, config)
    options = create_tls_options(folder, "--database", str(folder / "state.db"))
    with Federation(folder, 1, **options) as federation:
        federation.start_nodes()
        processes = find_processes(federation.link.mark, "flower-superlink")
        with ProcessMonitor(processes) as superlink:
            federation.start_run(app, config)
            status = federation.wait_for_end()
    if status != "finished:completed":
        raise RuntimeError(federation.read_log())
    begin, end = json.loads((folder / "run").read_text("utf-8"))
    requests = federation.nodes[0].relay.requests
    num_uploads = sum(request.up > _MIN_UPLOAD_BYTES for request in requests)
    return Cost(num_uploads, end - begin, superlink.count_cpu_seconds(begin, end))


def main(arguments: Sequence[str] | None = None) -> int:
    """Print the table."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.replies",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("--replies", type=int, default=100, help="default: %(default)s")
    add("--megabytes", type=float, default=2.0, help="per reply (default: %(default)s)")
    options = parser.parse_args(arguments)
    table = Table("Chunks", "Uploaded objects", "Seconds", "SuperLink CPU seconds")
    for label, environment in WAYS.items():
        with tempfile.TemporaryDirectory() as name, patch.dict(os.environ, environment):
            cost = measure(options.replies, int(1e6 * options.megabytes), Path(name))
        seconds = cost.seconds, cost.cpu_seconds
        table.add_row(label, str(cost.num_uploads), *(f"{x:.1f}" for x in seconds))
    Console().print(table)
    return 0


if __name__ == "__main__":
    sys.exit(main())
