"""Measures by how much a round moves the model; the downlink's step follows that.

Clients can read the step. It is therefore measured on models that the strategy has
published, and never on replies.
"""

from collections.abc import Sequence
from typing import NamedTuple

from ..sampling import Projections
from .target import Target

#: A change that grows faster from round to round is taken for a jump, not for training.
_MAX_GROWTH = 2.0
#: So many models of one round are remembered.
_MAX_MODELS = 8


class Trend(NamedTuple):
    """The last two rounds of a series of models.

    Attributes
    ----------
    completed_rounds : int
        Number of rounds that have produced the last model.
    models, earlier_models : sequence
        The projections of that round's models, and of those of the round before.
    gap : int
        The number of rounds between these two.
    change, earlier_change : float
        The largest result of `measure_change` in each of the two; 0 if unknown.
    """

    completed_rounds: int = 0
    models: Sequence[Projections] = ()
    earlier_models: Sequence[Projections] = ()
    gap: int = 1
    change: float = 0.0
    earlier_change: float = 0.0

    def measure_change(self, target: Target) -> tuple[float, Trend]:
        """Return the RMS by which a round moves a model, and the series with it.

        The nearest earlier model counts, since an app may send several in turn. A model
        that has not moved keeps the earlier result, which is 0 at first.
        """
        trend = self._begin_round(target.completed_rounds)
        changes = (target.measure_change(m) / trend.gap for m in trend.earlier_models)
        change = min(filter(None, changes), default=trend.earlier_change)
        if trend.earlier_change:
            change = min(change, _MAX_GROWTH * trend.earlier_change)
        models = [*trend.models, target.projections][-_MAX_MODELS:]
        return change, trend._replace(models=models, change=max(trend.change, change))

    def _begin_round(self, completed_rounds: int) -> Trend:
        if completed_rounds == self.completed_rounds:
            return self
        return Trend(
            completed_rounds,
            earlier_models=self.models,
            gap=max(completed_rounds - self.completed_rounds, 1),
            earlier_change=self.change,
        )
