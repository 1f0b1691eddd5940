"""After quiet rounds, first messages stop, and the server retains few models.

A round is quiet if all clients attend it, and nothing goes wrong.
"""

from collections import Counter
from collections.abc import Iterator

from tests.generated.app import App
from tests.generated.behaviors import Model
from tests.generated.properties.compare import require
from tests.generated.properties.restarts import count_paused_requests
from tests.generated.record import Job, Record

#: In these rounds all clients receive one model, and catch up with it.
_SETTLING_ROUNDS = 3


def check_quiet_rounds(record: Record) -> Iterator[str]:
    app = record.app
    if not app.has_ordinary_weights:
        return
    settled = [job for job in _list_jobs_after_quiet_rounds(record) if job.arrivals]
    for job in settled:
        is_first = any(arrival.is_first for arrival in job.arrivals)
        require(not is_first, "first messages do not stop", job)
        yield "large fleet" if app.num_clients > 16 else "small fleet"
    # The clients of FedBuff hold different versions, even if all is well.
    if settled and app.own_models == "none" and app.front_end != "FedBuff":
        yield from _check_references(record, settled[-1].model)


def _is_quiet(app: App, job: Job) -> bool:
    if job.mishaps or job.is_abandoned or job.round <= app.resume_after:
        return False
    return len(app.sample_clients(job.round)) == app.num_clients


def _list_jobs_after_quiet_rounds(record: Record) -> list[Job]:
    """Return each client's jobs after it has trained for some rounds in a quiet end."""
    app = record.app
    settled, num_rounds = [], Counter[int]()
    for job in record.sent_jobs:
        if not _is_quiet(app, job):
            settled, num_rounds = [], Counter[int]()
            continue
        pause = count_paused_requests(record, job.client)
        if num_rounds[job.client] >= _SETTLING_ROUNDS + pause:
            settled.append(job)
        num_rounds[job.client] += job.purpose == "train"
    return settled


def _check_references(record: Record, model: Model) -> Iterator[str]:
    """Count the last checkpoint's references by the files of their largest array."""
    app = record.app
    if files := record.stored[max(record.stored)]:
        count = sum(size >= max(x.nbytes for x in model.values()) for size in files)
        # Clients that have missed different rounds may never share one again.
        limit = app.num_clients + (app.initial_arrays != "none")
        require(count <= limit, "references pile up", f"{count} are stored")
        yield "retained references"
