"""Rate control: adjust the shared quantization step from the clients' replies."""

from __future__ import annotations

from dataclasses import dataclass, field

from fl_lowrank.model.codec import ModelCodec
from fl_lowrank.model.step_controller import (
    StepController,
    sizes_relative_to_target,
)
from fl_lowrank.plan.rules import Mode, Reason

from ..incoming.matching import reply_bytes
from ..incoming.replies import ParsedReply

#: The step is reset if the number of compressed values grows by more than this factor.
_RESET_FACTOR = 4


@dataclass
class RateController:
    """Adjusts the quantization step that all clients use for `Waterfill`.

    While there is no step, each client searches for its own.

    Attributes
    ----------
    step : StepController
        The step after the most recent replies.
    max_numel : int
        The most values that a reply has compressed since the step was last set.
    """

    step: StepController = field(default_factory=StepController)
    max_numel: int = 0
    _last_numel: int = 0  # the same before that
    #: The round of the last reset, whose replies used the old step.
    _reset_round: int | None = None
    _options_round: int | None = None
    _options: dict[str, float] = field(default_factory=dict)

    def request_options(
        self, round_: int, codec: ModelCodec, ratio_factor: float
    ) -> dict[str, float]:
        """Return the request options, which stay fixed within a round.

        A push-and-pull loop sends many messages per round. Adjusting the step after
        every reply would make it oscillate.
        """
        has_step = any(self._options.values())
        if round_ != self._options_round or not has_step:
            if self.max_numel > 0:
                self._last_numel = self.max_numel
            self.max_numel = 0
            self._options = self.step.next_request_options(codec, ratio_factor)
            self._options_round = round_
        return self._options

    def record_reply(self, answer: ParsedReply) -> None:
        """Record the size and the compression error of an update.

        The step is reset if it was found for a few values while all others were sent
        more precisely, because it would be far too fine for the others.
        """
        pending = answer.pending
        reply = answer.reply
        layout = answer.parts.lossy
        plans = answer.parts.plans
        numel = sum(
            t.numel for n, t in layout.items() if plans[n].mode is Mode.COMPRESSED
        )
        known = max(self.max_numel, self._last_numel)
        if known > 0 and numel > _RESET_FACTOR * known:
            self.step = StepController()
            self._reset_round = pending.round
            self._options = {}
        self.max_numel = max(numel, self.max_numel)
        # A legacy Server without round numbers stays in round 0, where a step would
        # never be adjusted again.
        if pending.round in (0, self._reset_round) or pending.request.zero_step:
            return
        if _RESET_FACTOR * numel < known:  # too few values to say much about the step
            return
        is_refined = any(p.reason is Reason.LARGE_UPDATE for p in plans.values())
        follows_absence = pending.tightened is Reason.LONG_ABSENCE
        if is_refined or follows_absence or reply.reaches_bit_limit:
            # The client needs a step of its own. If all clients do, nothing would
            # correct the shared step, so they search again.
            self.step.value = self.step.size = 0.0
            return
        codec = ModelCodec(pending.request.codec)
        header_bytes = 0
        if self.step.counts_headers(codec):
            parts = len(reply.lossy) + len(reply.corrections) + len(reply.exact)
            header_bytes = len(reply_bytes(answer.message)) - parts
        sizes = sizes_relative_to_target(
            codec, answer.encoded, header_bytes, pending.ratio_factor
        )
        self.step.record_reply(pending.request, reply.manifest, *sizes)
