"""The rounds to which a client contributes if its first one exceeds the timeout."""

import tempfile
from collections.abc import Mapping
from itertools import pairwise
from pathlib import Path
from typing import Any

from tests.deployment import late_app
from tests.deployment.certificates import create_tls_options
from tests.deployment.counting_proxy import LOOPBACK, Link
from tests.deployment.federation import Federation, bundle_app
from tests.deployment.late_app import FAST, SLOW

from .results import Figures, Results, Settings, format_table

#: The slow client's Mbit/s in each direction, and the settings of the app.
CASE: Settings = {
    "mbit": 0.5,
    "num_weights": 3_000_000,
    "num_rounds": 10,
    "timeout": 35,
}


def measure(mbit: float, **settings: Any) -> Figures:
    """Return the slow client's bytes, and each round's seconds and contribution."""
    links = [LOOPBACK, Link(mbit_up=mbit, mbit_down=mbit)]
    with tempfile.TemporaryDirectory() as name:
        folder, source = Path(name), Path(late_app.__file__)
        app = bundle_app(folder / "app", source, settings=settings, with_library=False)
        tls = create_tls_options(folder)
        federation = Federation(folder, 2, network=links, num_cold_nodes=2, **tls)
        with federation:
            federation.start_nodes()
            federation.start_run(app, {})
            federation.wait_for_round(settings["num_rounds"])
            traffic = federation.nodes[SLOW].relay.traffic()
        entries = federation.results.read_rounds()
        if any(FAST not in entry["clients"] for entry in entries[1:]):
            raise RuntimeError(f"the fast client was late:\n{federation.read_log()}")
    figures: dict[str, float] = {"up": traffic.up, "down": traffic.down}
    for previous, entry in pairwise(entries):
        figures[f"contributed_{entry['round']}"] = SLOW in entry["clients"]
        figures[f"seconds_{entry['round']}"] = entry["time"] - previous["time"]
    return figures


def describe_rounds(results: Results, *, compressed: bool) -> str:
    """Return the rounds to which the slow client contributed, such as "4, 7 to 10"."""
    spans = list[list[int]]()
    for number in range(1, CASE["num_rounds"] + 1):
        if not results.average(f"contributed_{number}", **CASE, compressed=compressed):
            continue
        if spans and spans[-1][-1] == number - 1:
            spans[-1].append(number)
        else:
            spans.append([number])
    texts = (f"{x[0]} to {x[-1]}" if len(x) > 1 else str(x[0]) for x in spans)
    return ", ".join(texts) or "none"


def tabulate(results: Mapping[str, Results]) -> str:
    """Return one row for plain Flower, and one for the defaults."""
    runs, rows = results["slow-links"], []
    for label, flag in ("plain Flower", False), ("defaults", True):
        sizes = (runs.average(x, **CASE, compressed=flag) for x in ("up", "down"))
        megabytes = " / ".join(f"{size / 1e6:.2f}" for size in sizes)
        rows.append((label, describe_rounds(runs, compressed=flag), megabytes))
    return format_table(("Messages", "Rounds with its update", "MB up / down"), rows)
