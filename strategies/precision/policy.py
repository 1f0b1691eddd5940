"""Follows the messages of a run, to decide how precise the next ones must be."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from fl_lowrank.defaults import VARIATES_UPLINK
from fl_lowrank.downlink.precision import REFACTORED_NMSE, Observations, exceeds_error
from fl_lowrank.feedback_state.absence import AbsenceCounts
from fl_lowrank.flower.arrays import Model
from fl_lowrank.model.codec import ModelCodec
from fl_lowrank.model.step_controller import StepController
from fl_lowrank.parsing.scheduled import parse_scheduled
from fl_lowrank.plan.rules import Reason

from ..incoming.replies import ParsedReply
from ..ledger import Ledger
from ..reporting.advice import Advice
from .rate_control import RateController
from .refactoring import RefactoringDetector
from .uplink import Uplink
from .variates import returns_variates, sends_new_variates
from .widening import compute_ratio_factor


@dataclass
class PrecisionPolicy:
    """Remembers what messages have shown about the app, and adapts the uplink to it.

    The downlink gets the same `Observations`; see `fl_lowrank.downlink.precision`.

    Attributes
    ----------
    advice : Advice
        Logs why the precision has changed.
    is_private : bool
        Whether the strategy provides differential privacy. No precision may then depend
        on single updates, since other clients learn it.
    rate_controller : RateController
        Adjusts the `Waterfill` quantization step that the clients share.
    refactoring : RefactoringDetector
        Tells whether the server factors its model again in every round.
    absences : AbsenceCounts
        Tells whether most clients return only after a long absence.
    has_variates : bool
        Whether the messages have shown control variates.
    narrow_arrays, ratio_factor
        `list_narrow_arrays` of the first model, and `compute_ratio_factor` of the last.
    """

    advice: Advice
    is_private: bool
    rate_controller: RateController = field(default_factory=RateController)
    refactoring: RefactoringDetector = field(default_factory=RefactoringDetector)
    absences: AbsenceCounts = field(default_factory=AbsenceCounts)
    has_variates: bool = False
    narrow_arrays: Sequence[str] = ()
    ratio_factor: float = 1.0

    def observe_model(self, model: Model, ledger: Ledger) -> Observations:
        """Look at a model that is about to be sent; return all that is known now."""
        self.refactoring.observe(model.views)
        if not self.has_variates:
            self.has_variates = sends_new_variates(model)
        self.ratio_factor = compute_ratio_factor(model.layout, self.narrow_arrays)
        _, dense_bytes = ledger.count_traffic("up")
        return Observations(
            has_variates=self.has_variates,
            is_refactored=self.refactoring.is_found,
            reshaped_share=ledger.count_bytes(Reason.RESHAPED) / max(dense_bytes, 1),
            ratio_factor=self.ratio_factor,
        )

    def observe_update(self, answer: ParsedReply, uplink: Uplink) -> None:
        """Look at an accepted update."""
        if self.is_private:
            return
        if not self.has_variates:
            self.has_variates = returns_variates(answer)
        if uplink.has_shared_step:
            self.rate_controller.record_reply(answer)

    def adapt_default(self, uplink: Uplink) -> Uplink:
        """Return the uplink, with a more precise default for control variates."""
        if not (self.has_variates and uplink.is_default):
            return uplink
        self.advice.explain_variates()
        return replace(uplink, codec=parse_scheduled(VARIATES_UPLINK))

    def adapt_spec(self, spec: str, uplink: Uplink) -> str:
        """Return a round's spec string, adapted to a refactored or widened model."""
        if self.refactoring.is_found and uplink.has_error_target:
            spec = str(ModelCodec(spec).with_error_limit(REFACTORED_NMSE))
            self.advice.explain_refactoring()
        if self.ratio_factor < 1.0 and uplink.has_shared_step:
            spec = str(ModelCodec(spec).with_scaled_ratios(self.ratio_factor))
        return spec

    def explain_uplink(self, uplink: Uplink) -> Reason | None:
        """Return why updates are more precise than the setting says, if they are."""
        if self.refactoring.is_found and exceeds_error(uplink.codec, REFACTORED_NMSE):
            return Reason.REFACTORED
        if self.has_variates and uplink.is_default:
            return Reason.VARIATES
        return None

    def state_dict(self) -> dict[str, Any]:
        """Return the state for a checkpoint."""
        return {
            "narrow": list(self.narrow_arrays),
            "variates": self.has_variates,
            "refactoring": self.refactoring.state_dict(),
            "absences": [list(pair) for pair in self.absences.by_round.items()],
            "step": self.rate_controller.step.state_dict(),
            "step_numel": self.rate_controller.max_numel,
        }

    def load_state_dict(self, stored: Mapping[str, Any]) -> None:
        """Restore the state from a checkpoint."""
        self.narrow_arrays = stored["narrow"]
        self.has_variates = stored["variates"]
        self.refactoring = RefactoringDetector.from_state_dict(stored["refactoring"])
        self.absences = AbsenceCounts(dict(stored["absences"]))
        self.rate_controller.step = StepController.from_state_dict(stored["step"])
        self.rate_controller.max_numel = stored["step_numel"]
