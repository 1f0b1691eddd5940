"""The command ``fl-lowrank usage``, which prints `Ledger.usage` from a checkpoint."""

import json
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from fl_lowrank.errors import CompressionError
from fl_lowrank.parsing.command import Parser

from .checkpoint.files import read_checkpoint
from .ledger import Ledger
from .nodes.registry import ClientRegistry
from .reporting.formatting import format_size

_NAME = "fl-lowrank usage"
_DESCRIPTION = (
    "Print what each client has sent and received, and why any is excluded or cannot "
    "evaluate. The run may still be going on."
)
#: The heading of each column with bytes, by its key.
_SIZES = {
    "bytes_up": "Up",
    "socket_up": "Network",
    "largest_up": "Largest",
    "upload_limit": "Limit",
    "bytes_down": "Down",
    "socket_down": "Network",
    "largest_down": "Largest",
    "download_limit": "Limit",
    "exempt_down": "Exempt",
}
_LEGEND = (
    "Up and Down count arrays. Network estimates them with Flower's overhead in a "
    "deployment, without the polling of an idle node.\n"
    "Largest and Limit are per round, and do not cover whole models."
)


def format_usage(rows: Sequence[dict[str, Any]]) -> str:
    """Return a table of the clients, followed by each exclusion and each lag."""
    table = [["Client", "Status", "Rounds", "Updates", *_SIZES.values()]]
    for row in rows:
        counts = (str(row[key]) for key in ("client", "status", "rounds", "updates"))
        table.append(
            [*counts, *(format_size(row[k]) if row[k] else "-" for k in _SIZES)]
        )
    widths = [max(map(len, column)) for column in zip(*table, strict=True)]
    lines = [
        "  ".join(
            cell.ljust(width) if i < 2 else cell.rjust(width)
            for i, (cell, width) in enumerate(zip(cells, widths, strict=True))
        )
        for cells in table
    ]
    reasons = [f"{row['reason']}." for row in rows if row["reason"]]
    return "\n".join([*lines, "", _LEGEND, *reasons])


def main(arguments: Sequence[str]) -> int:
    """Print the table, and return the exit code."""
    parser = Parser(prog=_NAME, description=_DESCRIPTION)
    parser.add_argument("checkpoint", type=Path, help="the file of checkpoint=")
    parser.add_argument("--json", action="store_true", help="print all fields as JSON")
    options = parser.parse_args(arguments)
    if not options.checkpoint.is_file():
        parser.error(f"expected the file of checkpoint=, found no {options.checkpoint}")
    try:
        state = read_checkpoint(_NAME, options.checkpoint, "ledger")
    except CompressionError as error:
        cause = error.__cause__ or "it has no ledger"
        print(f"{_NAME}: cannot read {options.checkpoint}: {cause}", file=sys.stderr)
        return 2
    rows = Ledger.resumed(state["ledger"]).usage()
    rows.sort(key=lambda row: ClientRegistry.sort_key(row["client"]))
    print(json.dumps(rows, indent=2) if options.json else format_usage(rows))
    return 0
