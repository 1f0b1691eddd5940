"""Restarts cost bytes, never rounds, as docs/reference/fault-tolerance.md says."""

from collections import Counter
from collections.abc import Iterator
from dataclasses import replace

from tests.generated.app import LOSSES, OPTIMIZERS, App
from tests.generated.process import observe_app
from tests.generated.properties.compare import FRAMING_BYTES, require
from tests.generated.properties.history import list_turns
from tests.generated.record import Job, Record

#: Faults change the models, so later messages may be larger by this factor.
SIZE_SLACK = 1.5


def check_participation(record: Record) -> Iterator[str]:
    """A client that could train or evaluate with plain Flower does so, and once."""
    app = record.app
    # A summed feedback state cannot take the update of a client that has lost its part.
    rejected = {
        t.call for t in list_turns(record) if t.call.has_arrived and not t.is_accepted
    }
    for job in record.sent_jobs:
        require(job.num_runs <= 1, "the app runs twice for one request", job)
        require(sum(job.replies) <= 1, "the app gets a result twice", job)
        if len(job.sizes) > 1:
            _check_second_message(job)
            yield "second message"
        # FedBuff ends with jobs in flight, and its clients may leave during a job.
        is_unfinished = app.front_end == "FedBuff" and not job.is_answered
        if job.mishaps.intersection(LOSSES) or job.is_abandoned or is_unfinished:
            continue
        require(job.num_runs == 1, "a healthy client misses a round", job)
        if job.call is not None and job.call not in rejected:
            _check_reply(app, job)
        yield job.purpose


def _check_second_message(job: Job) -> None:
    require(len(job.sizes) == 2, "a request is sent more than twice", job)
    is_refused = job.num_refusals and job.mishaps.isdisjoint(LOSSES)
    require(is_refused, "a request is sent again without a refusal", job)
    if job.deadlines:  # the legacy API has none
        first, second = job.deadlines
        where = f"{job}: by {second - first:.0f} s"
        require(abs(second - first) < 1.0, "the deadline has moved", where)


def _check_reply(app: App, job: Job) -> None:
    """Check that the app sees the result under its own message's ID, and no error."""
    if job.purpose == "train" and app.gets_mean:
        require(job.call.decoded is not None, "the mean lacks an update", job)
        return
    if job.purpose == "train" and app.front_end == "FedBuff" and not job.replies:
        return  # FedBuff drops the replies after its last version
    replies = job.replies[:1] if "repeated reply" in job.mishaps else job.replies
    require(replies == [True], "the app does not get one result", f"{job}: {replies}")


def count_paused_requests(record: Record, client: int) -> int:
    """Return for how many requests a client may be treated as one without state.

    The pause begins at its second refusal, and doubles with each further one.
    """
    count = sum(job.num_refusals for job in record.sent_jobs if job.client == client)
    return 2 ** (count - 2) if count >= 2 else 0


def _list_settled_jobs(record: Record) -> list[Job]:
    """Return the jobs of clients that have replied since the run's last fault.

    A reconnection loses nothing, and so is no such fault.
    """
    app = record.app
    settled, num_replies = [], Counter[int]()
    for job in record.sent_jobs:
        is_before_resume = job.round <= app.resume_after or job.is_abandoned
        if job.mishaps - {"reconnection"} or is_before_resume:
            settled, num_replies = [], Counter[int]()
        elif num_replies[job.client] > count_paused_requests(record, job.client):
            settled.append(job)
        elif job.call is not None and job.call.has_arrived:
            num_replies[job.client] += 1
    return settled


def _count_allowed_deltas(record: Record, job: Job) -> int:
    """Return 2 for the one replay after a lost first reply, and otherwise 1.

    Such a client gets a second first message, with the reference of the round before.
    Its next message therefore also has the delta that it has missed.
    """
    own = [other for other in record.sent_jobs if other.client == job.client]
    is_third = len(own) > 2 and job is own[2]
    is_replay = any(len(arrival.broadcast.links) == 2 for arrival in job.arrivals)
    return 2 if is_third and is_replay and own[0].mishaps & set(LOSSES) else 1


def check_savings(record: Record) -> Iterator[str]:
    """When faults stop, messages are about as small as in a run without faults."""
    app = record.app
    if not (app.has_ordinary_weights and (app.mishaps or app.resume_after)):
        return
    if not (settled := _list_settled_jobs(record)):
        return
    healthy = replace(app, mishaps=(), resume_after=0, is_killed=False)
    if not (usual := _list_settled_jobs(observe_app(healthy))):
        return
    if app.strategy in OPTIMIZERS:  # they widen the arrays, which are then sent again
        early = (job for job in usual if job.round < settled[0].round)
        resent = {job for job in early if any(x.is_first for x in job.arrivals)}
        usual = [job for job in usual if job not in resent] or usual
    for link, measure in {
        "downlink": lambda job: sum(job.sizes) / _count_allowed_deltas(record, job),
        "uplink": lambda job: job.call.bytes_up if job.call else 0,
    }.items():
        largest = max(map(measure, usual))
        for job in settled:
            is_small = measure(job) <= SIZE_SLACK * largest + FRAMING_BYTES
            where = f"{job}: {measure(job)} bytes instead of {largest}"
            require(is_small or not largest, f"the {link} stays large", where)
            yield "savings"


def check_polling(record: Record) -> Iterator[str]:
    """A loop that pushes and pulls has the rounds and the bytes of one that waits."""
    if not record.app.polls:
        return
    runs = record, observe_app(replace(record.app, polls=False))
    found, expected = (
        [(row["round"], row["num_replies"]) for row in run.ledger.rounds()]
        for run in runs
    )
    require(found == expected, "polling changes the rounds", f"{found}, {expected}")
    found, expected = (
        sum(t.num_bytes for t in run.transfers if t.purpose != "late") for run in runs
    )
    where = f"{found} bytes instead of {expected}"
    require(found <= 1.1 * expected + FRAMING_BYTES, "polling costs bytes", where)
    yield "polling"


def check_storage(record: Record) -> Iterator[str]:
    """The server keeps a model for each connected client, and as many for the others.

    The checkpoint's folder has a file for each array, so the large files count models.
    """
    app = record.app
    if not app.has_ordinary_weights:
        return
    # FedBuff may send a queued message to a node that has lost its key meanwhile. That
    # node then counts as a disconnected client of its own.
    num_keys = len(record.nodes) if app.front_end == "FedBuff" else app.num_clients
    limit = min(2 * len(app.list_connected_clients(1)), num_keys)
    if app.initial_arrays != "none":
        limit += 1  # the model that new clients hold
    sizes = [[x.nbytes for x in job.model.values()] for job in record.sent_jobs]
    array_bytes, model_bytes = max(map(max, sizes)), max(map(sum, sizes))
    for round_, files in record.stored.items():
        if not files:
            continue
        count = sum(size >= array_bytes for size in files)
        where = f"round {round_}: {count} instead of {limit}"
        require(count <= limit, "the server keeps too many models", where)
        # Unconfirmed links are smaller than their model, and replays take two models.
        total = 2 * limit + (2 if app.replays else 0)
        where = f"round {round_}: {sum(files) / model_bytes:.1f} models"
        require(sum(files) <= total * model_bytes, "the server keeps old links", where)
        yield "stored models" if app.num_connected is None else "departed clients"
