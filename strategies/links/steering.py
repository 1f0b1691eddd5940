"""Rate control: adjust the shared quantization step from the clients' replies."""

from __future__ import annotations

from dataclasses import dataclass, field

from fl_lowrank.model.codec import ModelCodec
from fl_lowrank.model.common_step import CommonStep, sizes_over_asked
from fl_lowrank.older.absolute_step import AbsoluteStep

from ..matching import reply_bytes
from ..replies import Answer

#: The step is reset if the number of compressed values grows by more than this factor.
_FEW = 10


@dataclass
class Steering:
    """Adjusts the quantization step that all clients use for `Waterfill`.

    While there is no step, each client searches for its own.

    Attributes
    ----------
    step : CommonStep or AbsoluteStep
        The step after the most recent replies.
    """

    step: CommonStep | AbsoluteStep = field(default_factory=CommonStep)
    _most: int = 0  # largest number of values that a client has compressed
    _renewed: int = 0  # round of the last reset, whose replies used the old step
    _options: tuple[int, dict[str, float]] = 0, {}

    def options(self, round_: int, codec: ModelCodec) -> dict[str, float]:
        """Return the request options, which stay fixed within a round.

        A push-and-pull loop sends many messages per round. Adjusting the step after
        every reply would make it oscillate.
        """
        last_round, options = self._options
        if round_ != last_round or not any(options.values()):
            self._options = round_, self.step.options(codec)
        return self._options[1]

    def hear(self, answer: Answer) -> None:
        """Record the size and the compression error of an update.

        The step is reset if it was found for a few values while all others were sent
        losslessly, because it would be far too fine for the others.
        """
        asked, reply, layout = answer.asked, answer.reply, answer.parts.lossy
        numel = sum(t.numel for t in layout.values())
        if 0 < _FEW * self._most < numel:
            self.step, self._renewed = CommonStep(), asked.round
            self._options = 0, {}
        self._most = max(numel, self._most)
        tells = asked.round != self._renewed and _FEW * numel >= self._most
        if not tells or asked.request.zero_step:
            return
        codec, heads = ModelCodec(asked.request.codec), 0
        if self.step.counts_heads_of(codec):
            parts = len(reply.lossy) + len(reply.exact)
            heads = len(reply_bytes(answer.message)) - parts
        sizes = sizes_over_asked(codec, reply.lossy, layout, heads)
        self.step.hear(asked.request, reply.manifest, *sizes)
