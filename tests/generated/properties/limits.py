"""No round's messages exceed a client's byte limits, except for a whole model.

The sizes are those of the messages themselves, including the ones that are lost.
"""

from collections import Counter
from collections.abc import Iterator

from tests.generated.app import App
from tests.generated.process import observe_app
from tests.generated.properties.compare import require
from tests.generated.record import Arrival, Job, Parcel, Record

#: A round that uses this share of a limit has probably been cut to it.
_FILLED = 0.8


def check_limits(app: App) -> Iterator[str]:
    record = observe_app(app)
    if any("lower buffer_size" in text for text in record.warnings):
        yield "several rounds in a version"
        return
    if any("no longer sampled" in text for text in record.warnings):
        yield "excluded client"
    for limit in app.limits:
        jobs = [job for job in record.sent_jobs if job.client == limit.client]
        for direction, size in ("up", limit.up), ("down", limit.down):
            if size:
                yield from _check_direction(record, jobs, direction, size)


def _check_direction(
    record: Record, jobs: list[Job], direction: str, limit: int
) -> Iterator[str]:
    spent = Counter[tuple[int, bool]]()
    for number, job in enumerate(jobs):
        # A resumed server repeats the round that its checkpoint lacks.
        key = job.round, job.is_abandoned or job.is_forgotten
        for parcel in job.parcels:
            if parcel.direction != direction:
                continue
            if spent[key] + parcel.num_bytes <= limit:
                spent[key] += parcel.num_bytes
                continue
            where = f"{job}: {spent[key]} + {parcel.num_bytes} bytes, limit {limit}"
            if _follows_failed_round(record, job):
                yield "fallback"
                continue
            require(_is_whole(parcel), f"the {direction}load limit is exceeded", where)
            is_needed = _may_lack_model(record.app, jobs[:number], job)
            require(is_needed, "a whole model is sent without need", where)
            yield "whole model"
    for size in spent.values():
        yield f"{direction}load {'filled' if size > _FILLED * limit else 'with room'}"


def _is_whole(parcel: Parcel) -> bool:
    packed = parcel.broadcast
    return packed is not None and Arrival(packed.data, {}, ()).is_first


def _follows_failed_round(record: Record, job: Job) -> bool:
    """Return whether the server may have turned compression off for a job."""
    rounds = {j.round for j in record.sent_jobs if j.round < job.round}
    return bool(rounds - {call.round for call in record.trainings if call.has_arrived})


def _list_dtypes(job: Job) -> list[str]:
    return [x.dtype.name for x in job.model.values()]


def _may_lack_model(app: App, earlier: list[Job], job: Job) -> bool:
    """Return whether the server may know of no model that a job's node holds."""
    if not app.has_ordinary_weights:  # it may share no array with the last one
        return True
    held = [j for j in earlier if j.node is job.node and True in j.replies]
    if not held or _list_dtypes(held[-1]) != _list_dtypes(job):  # as FedAdam widens
        return True
    since = [*earlier[earlier.index(held[-1]) :], job]
    return any(j.mishaps or j.is_forgotten or j.is_abandoned for j in since)
