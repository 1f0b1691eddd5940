"""One mean: the fast mean equals the weighted mean of the individual replies.

The grid shuffles the replies of each round. The individual replies are those that the
strategy's metrics function receives in the same run.
"""

from collections.abc import Iterator, Sequence
from itertools import groupby

import numpy as np

from tests.generated.app import OPTIMIZERS, SHARE_RATES, App
from tests.generated.behaviors import to_real
from tests.generated.properties.compare import (
    compute_rounding,
    find_clamped,
    require,
    require_close,
)
from tests.generated.properties.conservation import (
    may_be_update,
    read_message,
    read_state,
)
from tests.generated.properties.history import Turn, list_turns
from tests.generated.record import Record


def check_one_mean(record: Record) -> Iterator[str]:
    app = record.app
    if not app.gets_mean:
        return
    accepted = (turn for turn in list_turns(record) if turn.call.decoded is not None)
    for round_, group in groupby(accepted, lambda turn: turn.call.round):
        turns, model = list(group), record.models[round_]
        mean = record.means[round_] if app.strategy in OPTIMIZERS else model
        names = mean.keys() == model.keys() == turns[0].call.decoded.keys()
        require(names, "the mean has other arrays", f"round {round_}")
        for index, x in mean.items():
            where = f"round {round_}, array {index}"
            yield _check_array(app, turns, index, to_real(x), where)


def _check_array(
    app: App, turns: Sequence[Turn], index: int, found: np.ndarray, where: str
) -> str:
    calls, spec = [turn.call for turn in turns], app.arrays[index]
    weights = [app.count_examples(call.client, call.round) for call in calls]
    replies = [to_real(call.decoded[index]) for call in calls]
    pairs = zip(weights, replies, strict=True)
    expected = np.asarray(sum(weight * x for weight, x in pairs) / sum(weights))
    if not spec.is_float:
        require_close(found, expected, 1e-9, "wrong mean of integers", where)
        return "mean of integers"
    sent = to_real(calls[0].sent.get(index, np.zeros(())))
    # The server clamps each individual reply, but the mean only as a whole.
    updates = (call for call in calls if may_be_update(app, call, index))
    exempt = np.any([find_clamped(call, index) for call in updates], axis=0)
    has_estimate = app.is_stateful and calls[0].unit
    terms, kind = [], "mean"
    if has_estimate and any(index in call.updated for call in calls):
        terms, unknown = _list_estimate_terms(app, turns, index)
        for call in calls:  # a mask hides what a reply has added
            unknown = unknown | (to_real(call.trained[index]) == 0.0)
        expected, kind = sent + sum(terms), "estimate"
        trained = [to_real(call.trained[index]) for call in calls]
        ends = min(x.min(initial=np.inf) for x in trained)
        ends = ends, max(x.max(initial=-np.inf) for x in trained)
        flushed = np.where(np.abs(found) <= 2.0**-24, 0.0, found)
        exempt = (
            exempt
            | unknown
            | (np.isin(flushed, ends) & (expected.clip(*ends) == flushed))
        )
    tolerance = compute_rounding(spec, sent, found, *replies, *terms)
    require_close(
        found, np.asarray(expected), tolerance, f"wrong {kind}", where, exempt
    )
    return kind


def _list_estimate_terms(
    app: App, turns: Sequence[Turn], index: int
) -> tuple[list[np.ndarray], np.ndarray | bool]:
    """Return the terms of the mean update with an aggregated feedback state.

    Also returns the entries at which clamping hides an absent client's vector.
    """
    rate = turns[0].call.unit
    present = {turn.call.client: turn for turn in turns}
    absent = {c: turn for c, turn in turns[0].members.items() if c not in present}
    members = sum(turn.weight for turn in (present | absent).values())
    examples = {c: app.count_examples(c, t.call.round) for c, t in present.items()}
    weights = {c: turn.weight for c, turn in present.items()}
    if app.memory == "per-node":
        weights = examples
    total, terms, unknown = sum(weights.values()), [], False
    is_shift = "diana" in app.feedback
    # The factor of a stored vector: a mean over all members, for ef21 and its relatives
    # times the participation rate. With per-node memory, these skip absent clients.
    stored = 1.0 / members if is_shift else total / members**2
    has_absent = is_shift or app.memory == "sum"
    for client, turn in present.items():
        call, own = turn.call, weights[client] / turn.weight / total
        if index in call.updated:
            shared = stored if has_absent else own
            terms.append(rate * shared * read_state(call, index))
            new = own if is_shift else shared
            terms.append(rate * new * read_message(app, turn, index))
        else:  # an exact array replaces the client's estimate
            change = to_real(call.decoded[index]) - to_real(call.sent[index])
            terms.append(change * examples[client] / sum(examples.values()))
    for turn in absent.values() if has_absent else ():
        terms.append(rate * stored * read_state(turn.call, index))
        if index in turn.call.updated:
            share = SHARE_RATES[app.feedback] * read_message(app, turn, index)
            terms.append(rate * stored * share)
            unknown |= find_clamped(turn.call, index)
            unknown |= to_real(turn.call.trained[index]) == 0.0
    return terms, unknown
