"""Restores full models for a loop that aggregates the replies itself."""

import time
from collections.abc import Collection, Iterable, Sequence

from flwr.app import Message

from fl_lowrank.flower.lazy_record import build_unread_arrays
from fl_lowrank.limits import Excess, read_excess

from ..incoming.matching import (
    MatchedReply,
    is_compressed,
    is_from_mod,
)
from ..incoming.replies import ParsedReply
from .inbox import Inbox
from .patience import Patience


class LoopInbox(Inbox):
    """Commits each usable reply at once, since the loop may use any of them."""

    def decompress_replies(
        self, replies: Iterable[Message], given_up: Collection[str], round_: int
    ) -> list[Message]:
        """Decompress replies to full models, for a custom loop over the Grid.

        Rejected replies are replaced with errors, and all others count as delivered.
        Replies to messages without a model pass through. See `match_replies` for the
        arguments.
        """
        run_state = self.run_state
        known = run_state.in_flight.list_pending()
        ours = list[Message]()
        others = list[Message]()
        for reply in replies:
            if reply.metadata.reply_to_message_id in known or is_from_mod(reply):
                ours.append(reply)
            else:
                run_state.count_other_message(reply, "up", round_)
                others.append(reply)
        matched, errors = self.match_replies(ours, given_up, round_)
        trained = [pair for pair in matched if pair[0].purpose == "train"]
        evaluated = [pair for pair in matched if pair[0].purpose != "train"]

        # If every client of an exchange has failed, compression may be the cause.
        training = {i for i, p in known.items() if p.is_open and p.purpose == "train"}
        failed = [e for e in errors if e.metadata.reply_to_message_id in training]
        failures = run_state.in_flight.record_training(failed, has_update=bool(trained))
        if failures:
            self.fall_back(failures)
            self._end_if_limits_vary(failures, round_)
        if trained:
            run_state.budgets.refused.clear()

        evaluations = self.restore_evaluation_replies(evaluated)
        models = self._restore_training_replies(trained, round_)
        if matched:
            run_state.advice.warn_of_low_ratios(run_state.ledger, round_)
        return others + errors + evaluations + models + self.rejected

    def _end_if_limits_vary(self, errors: Sequence[Message], round_: int) -> None:
        """Raise `ProtocolError` if no registration ever shows the clients' limits."""
        excesses = [read_excess(error.error.reason or "") for error in errors]
        if all(excess and excess[0] is Excess.UNKNOWN for excess in excesses):
            rounds = self.run_state.budgets.refused
            rounds.add(round_)
            patience = Patience(self.run_state.advice.who)
            patience.record_outcome(usable=False, errors=errors, count=len(rounds))

    def _restore_training_replies(
        self, matched: Sequence[MatchedReply], round_: int
    ) -> list[Message]:
        """Return the usable replies with full models, and commit their updates."""
        run_state = self.run_state
        begin = time.perf_counter()
        restored = []
        staged = []
        parsed = []
        for answer in self.accept_replies(matched):
            message = answer.reconstruct_message()
            restored.append(message)
            if not isinstance(answer, ParsedReply):
                continue
            if answer.pending.is_open and not answer.pending.request.zero_step:
                staged.append(answer.staged_update)
            self.record_accepted(answer)
            build_unread_arrays(message.content.array_records)
            self.record_for_noise(answer, message.content.array_records)
            # Otherwise the server would hold every model twice.
            answer.update = answer.exact = {}
            parsed.append(answer)
        if parsed:
            run_state.recovery.record_success(round_, None, parsed[-1].lossy_names)
            self.record_updated_arrays(parsed)
        if staged:  # in one call, because each call lists all clients' files
            run_state.feedback_state.apply_updates(staged, round_)
        if any(is_compressed(message) for _, message in matched):
            seconds = time.perf_counter() - begin
            run_state.ledger.add_seconds(round_, "decode", seconds)
        return restored
