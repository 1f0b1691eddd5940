"""Follows the messages of a run, to decide how precise the next ones must be."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from fl_lowrank.downlink.precision import Observations
from fl_lowrank.feedback_state.absence import AbsenceCounts, MeanAbsence
from fl_lowrank.flower.model import Model
from fl_lowrank.model.step_controller import StepController
from fl_lowrank.plan.rules import Mode, Reason

from ..incoming.matching import NO_REQUEST
from ..incoming.replies import ParsedReply, ReceivedReply
from ..ledger import Ledger
from ..reporting.advice import Advice
from .rate_control import RateController
from .refactoring import RefactoringDetector
from .targets import UplinkTargets, choose_targets
from .uplink import Uplink
from .variates import returns_variates, sends_new_variates
from .widening import compute_ratio_factor


@dataclass
class PrecisionPolicy:
    """Remembers what messages have shown about the app, as `Observations`.

    From these, `choose_targets` decides for the uplink, and `choose_precision` for the
    downlink.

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
    mean_absence : MeanAbsence
        Tells how many rounds pass between the updates of a client.
    has_variates : bool
        Whether the messages have shown control variates.
    narrow_arrays : sequence of str
        `list_narrow_arrays` of the first model.
    has_updates : bool, optional
        Whether any usable training reply has held an update of the model; None before
        the first such reply.
    """

    advice: Advice
    is_private: bool
    rate_controller: RateController = field(default_factory=RateController)
    refactoring: RefactoringDetector = field(default_factory=RefactoringDetector)
    absences: AbsenceCounts = field(default_factory=AbsenceCounts)
    mean_absence: MeanAbsence = field(default_factory=MeanAbsence)
    has_variates: bool = False
    narrow_arrays: Sequence[str] = ()
    has_updates: bool | None = None

    def observe_model(self, model: Model, ledger: Ledger) -> Observations:
        """Look at a model that is about to be sent; return all that is known now."""
        self.refactoring.observe(model.views)
        if not self.has_variates:
            self.has_variates = sends_new_variates(model)
        _, dense_bytes = ledger.count_traffic("up")
        reshaped_share = ledger.count_bytes(Reason.RESHAPED) / max(dense_bytes, 1)
        return Observations(
            has_variates=self.has_variates,
            is_refactored=self.refactoring.is_found,
            reshaped_share=reshaped_share,
            ratio_factor=compute_ratio_factor(model.layout, self.narrow_arrays),
            lacks_updates=self.has_updates is False,
        )

    def observe_reply(self, answer: ReceivedReply) -> None:
        """Record whether a usable training reply holds an update of the model.

        If none does, the weights may return encrypted or through a file store. The
        server then cannot subtract what it has sent, as with reshaped arrays.
        """
        request = answer.pending.request
        if self.advice.is_secure:  # the server corrects a secure sum itself
            self.has_updates = True
        elif request is not NO_REQUEST and not request.zero_step:
            self.has_updates = self.has_updates or self._holds_update(answer)

    def _holds_update(self, answer: ReceivedReply) -> bool:
        if not isinstance(answer, ParsedReply):
            return False
        parts = answer.parts
        returned = parts.layout.keys() - parts.manifest.new.keys()
        if self.is_private:  # the mode of an array depends on its values
            return bool(returned)
        modes = (parts.plans[name].mode for name in returned)
        return any(mode not in (Mode.EXACT, Mode.OMITTED) for mode in modes)

    def observe_update(self, answer: ParsedReply, uplink: Uplink) -> None:
        """Look at an accepted update."""
        if self.is_private:
            return
        if not self.has_variates:
            self.has_variates = returns_variates(answer)
        if uplink.has_shared_step:
            self.rate_controller.record_reply(answer)

    def plan_round(
        self, uplink: Uplink, observed: Observations, round_: int, model_bytes: int
    ) -> UplinkTargets:
        """Return the targets of a round's updates, and log why they are tight."""
        absence = self.mean_absence.compute_before(round_)
        if self.advice.is_secure:  # masked updates have no size target
            model_bytes = 0
        targets = choose_targets(uplink, observed, round_, absence, model_bytes)
        if targets.reason is Reason.VARIATES:
            self.advice.explain_variates()
        if targets.reason is Reason.REFACTORED:
            self.advice.explain_refactoring()
        return targets

    def state_dict(self) -> dict[str, Any]:
        """Return the state for a checkpoint."""
        return {
            "narrow": list(self.narrow_arrays),
            "variates": self.has_variates,
            "has_updates": self.has_updates,
            "refactoring": self.refactoring.state_dict(),
            "absences": [list(pair) for pair in self.absences.by_round.items()],
            "mean_absence": [[r, *x] for r, x in self.mean_absence.by_round.items()],
            "step": self.rate_controller.step.state_dict(),
            "step_numel": self.rate_controller.max_numel,
        }

    def load_state_dict(self, stored: Mapping[str, Any]) -> None:
        """Restore the state from a checkpoint."""
        self.narrow_arrays = stored["narrow"]
        self.has_variates = stored["variates"]
        self.has_updates = stored["has_updates"]
        self.refactoring = RefactoringDetector.from_state_dict(stored["refactoring"])
        self.absences = AbsenceCounts(dict(stored["absences"]))
        self.mean_absence = MeanAbsence(
            {r: (total, count) for r, total, count in stored["mean_absence"]}
        )
        if not self.is_private:  # an earlier release may have overlooked the wrapper
            self.rate_controller.step = StepController.from_state_dict(stored["step"])
        self.rate_controller.max_numel = stored["step_numel"]
