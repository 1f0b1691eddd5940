"""Compresses the messages of a run, and restores its replies.

With ``uplink=None``, these functions only count bytes, so that no code behind them
needs to know that setting.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence

from flwr.app import ArrayRecord, Message, RecordDict

from fl_lowrank.plan.causes import Cause
from fl_lowrank.plan.rules import Reason

from ..aggregation.loop_inbox import LoopInbox
from ..incoming.matching import PendingRequest
from ..ledger import Purpose
from ..messaging.in_flight import SentMessage
from .run import Run, synchronized


@synchronized
def compress_messages(
    run: Run,
    messages: Sequence[Message],
    purpose: Purpose,
    round_: int,
    *,
    bypass: Reason | Cause | None = None,
    counts_as: Purpose | None = None,
    plain_sizes: Mapping[str, int] | None = None,
) -> list[PendingRequest]:
    """Compress the models and attach requests; see `Outbox.compress_messages`.

    ``bypass`` says why the messages must stay unchanged, if they must. Their bytes
    are then only counted, and the result is empty.
    """
    run.check_not_replaced()
    if purpose == "train":
        run.restart_check.check_models(
            model for m in messages for model in m.content.array_records.values()
        )
    if not run.compresses:
        bypass = Reason.OFF
    if bypass is not None:
        run.outbox.count_messages(messages, purpose, round_, bypass, counts_as)
        return []
    completed_rounds = count_completed_rounds(purpose, round_)
    return run.outbox.compress_messages(
        messages,
        purpose,
        round_,
        completed_rounds,
        counts_as=counts_as,
        plain_sizes=plain_sizes,
    )


def drop_excluded(
    run: Run,
    messages: Sequence[Message],
    purpose: Purpose,
    connected: Iterable[int],
    strategy: object,
) -> list[Message]:
    """Check a strategy's sample, and remove its messages to excluded nodes.

    Their error replies could stop the strategy.
    """
    exclusions = run.state.registry.exclusions
    sample = [message.metadata.dst_node_id for message in messages]
    exclusions.check_sample(sample, connected, purpose, [strategy], rescales=True)
    return [m for m in messages if m.metadata.dst_node_id not in exclusions]


@synchronized
def compress_round(
    run: Run,
    messages: Sequence[Message],
    purpose: Purpose,
    round_: int,
    model: ArrayRecord,
) -> list[PendingRequest]:
    """Compress a strategy's messages; one may become a probe, see `Recovery`."""
    if purpose != "train":
        return compress_messages(run, messages, purpose, round_)
    registry = run.state.registry
    clients = [registry.client_key(m.metadata.dst_node_id) for m in messages]
    probe = run.state.recovery.start_probe(
        messages, clients, model, replays=run.settings.replays
    )
    if probe is not None:  # alone, so that the others still share one model
        compress_messages(run, [probe], purpose, round_)
    others = [message for message in messages if message is not probe]
    awaited = compress_messages(run, others, purpose, round_)
    run.outbox.limits.check_round_has_clients()
    return awaited


@synchronized
def rebuild_refused(
    run: Run, replies: Sequence[Message]
) -> list[tuple[SentMessage, RecordDict]]:
    """Return the requests to send again; see `Outbox.rebuild_refused`."""
    return run.outbox.rebuild_refused(replies)


@synchronized
def decompress_replies(
    run: Run,
    replies: Iterable[Message],
    given_up: Collection[str],
    round_: int,
    inbox: LoopInbox | None = None,
) -> list[Message]:
    """Return the replies with full models, and an error for each rejected one.

    ``given_up`` holds the IDs of requests whose replies are no longer awaited.
    ``inbox`` replaces the one for custom loops.
    """
    run.check_not_replaced()  # before an update replaces its client's files
    run_state = run.state
    replies = list(replies)
    inbox = inbox or LoopInbox(run_state)
    if run.compresses:
        return inbox.decompress_replies(replies, given_up, round_)
    # Without requests, the replies' bytes are only counted.
    known = run_state.in_flight.list_pending()
    ours = [m for m in replies if m.metadata.reply_to_message_id in known]
    inbox.match_replies(ours, given_up, round_)
    for reply in replies:
        if reply.metadata.reply_to_message_id not in known:
            run_state.count_other_message(reply, "up", round_)
    return replies


def count_completed_rounds(purpose: Purpose, round_: int) -> int:
    """Return the rounds behind a model: a round trains first, and then evaluates."""
    completed = round_ - 1 if purpose == "train" else round_
    return max(completed, 0)  # a legacy Server of the app may count from 0
