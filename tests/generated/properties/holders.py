"""Without replays, no node receives a delta from a model that it never held.

A node has held what it has decoded, and what the node had decoded from which its state
was copied. Its client key counts for nothing. A deployed server may also build on a
model that it has sent to this very node in vain.
"""

from collections.abc import Iterator

from fl_lowrank.downlink.reference_model import ZERO_MODEL
from tests.generated.app import NODE_CHANGES
from tests.generated.properties.compare import require
from tests.generated.record import Arrival, Job, Record


def check_holders(record: Record) -> Iterator[str]:
    if record.app.replays:
        return
    for node in record.nodes:
        held = set[int]()
        has_trained = False
        for job in node.jobs:
            require(has_trained or not job.known_masks, "masks are inherited", job)
            has_trained |= job.purpose == "train" and job.num_runs > 0
            for arrival in job.arrivals:
                if job.node is node:
                    yield _check_base(job, arrival, held)
                    yield from job.mishaps.intersection(NODE_CHANGES)
                if not arrival.is_refused:
                    held.update(arrival.chain)
            if record.app.is_deployed and job.node is node:
                held.update(job.references)


def _check_base(job: Job, arrival: Arrival, held: set[int]) -> str:
    base = arrival.chain[0]
    if not arrival.is_first:
        require(base in held, "a delta starts at a model that was never held", job)
        return "held base"
    if base != ZERO_MODEL and not arrival.broadcast.is_uncompressed:
        require(job.node.initial, "a delta starts at another node's arrays", job)
    return "first message"
