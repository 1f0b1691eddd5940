"""A late client keeps up with the models, as docs/how-to/latency.md says."""

from collections.abc import Iterator
from itertools import pairwise

from tests.generated.app import DELAYS
from tests.generated.properties.compare import require
from tests.generated.record import Record


def check_late_clients(record: Record) -> Iterator[str]:
    app = record.app
    for job in record.sent_jobs:
        if "late model" in job.mishaps:
            require(job.num_runs == 0, "a client trains after the deadline", job)
            yield "late model"
        elif "late training" in job.mishaps:
            yield "late training"
    only_delays = all(mishap.kind in DELAYS for mishap in app.mishaps)
    if not only_delays or not app.has_ordinary_weights or app.front_end == "FedBuff":
        return
    for node in record.nodes:
        for late, job in pairwise(node.jobs):
            is_unsaved = late.is_forgotten or late.is_abandoned
            if not late.mishaps or not late.arrivals or is_unsaved:
                continue
            (arrival,) = job.arrivals
            is_continued = arrival.chain[0] == late.arrivals[-1].chain[-1]
            require(is_continued, "a message does not build on the late one", job)
            yield "next message"
