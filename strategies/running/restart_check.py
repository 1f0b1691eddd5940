"""Refuses a restart that a resume would continue from the abandoned model.

A resume takes its model from the checkpoint, and ignores the initial model. An app that
declares a restart and passes a clean initial model would thus keep all deleted data.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass

from flwr.app import ArrayRecord

from fl_lowrank.errors import SettingError
from fl_lowrank.flower.conversions import is_same, snapshot

_ABANDONED = (
    "Compressed: expected the initial model after restart(), found that the resume "
    "would continue from the checkpoint's model, with all that it has learned. Either "
    "start a new run from the clean model, without resume=, or call restart() and "
    "resume from an older checkpoint, with that checkpoint's model as the initial one"
)


@dataclass
class RestartCheck:
    """Waits for the first model for training, which the strategy may yet replace.

    Attributes
    ----------
    is_declared : bool
        Whether the app has declared a restart before this run.
    withdraw : callable, optional
        Removes that restart from the checkpoint of the wrapper's last run.
    """

    is_declared: bool = False
    withdraw: Callable[[], None] | None = None
    _abandoned: ArrayRecord | None = None

    @property
    def is_pending(self) -> bool:
        """Whether the run may still be refused, and so must leave no trace yet."""
        return self._abandoned is not None

    def record_resume(self, saved: ArrayRecord, initial: ArrayRecord) -> None:
        """Record the checkpoint's model, and the one that the app has passed."""
        if self.is_declared and saved and initial and not is_same(saved, initial):
            self._abandoned = snapshot(saved)
        else:
            self.withdraw = None  # which holds the last run

    def check_models(self, models: Iterable[ArrayRecord]) -> None:
        """Raise `SettingError` if the run goes on with the abandoned model."""
        if self._abandoned is None or not (models := list(models)):
            return
        if any(is_same(model, self._abandoned) for model in models):
            if self.withdraw is not None:
                self.withdraw()
            raise SettingError(_ABANDONED)
        self._abandoned = self.withdraw = None
