"""Detects a server that factors its model again in every round, as by an SVD.

Such factors change their signs and their order, so an earlier compression error is not
corrected by a later message. Both directions then need a tight error target.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Self

from fl_lowrank.plan.relations import Sample, Samples
from fl_lowrank.plan.values import compute_squared_norm, is_orthogonal
from fl_lowrank.sampling import Arrays

#: A matrix that starts orthogonal stays nearly so while it changes little. Training
#: cannot change it by this fraction of its squared norm, and leave it orthogonal.
_MIN_CHANGE = 0.003


@dataclass
class RefactoringDetector:
    """Compares each global model with the previous one.

    Attributes
    ----------
    is_found : bool
        Whether the last change of the model was mostly in orthogonal matrices.
    """

    is_found: bool = False
    _last: Samples = field(default_factory=dict)

    def observe(self, model: Arrays) -> None:
        """Look at a model that is about to be sent."""
        matrices = (n for n, x in model.items() if x.ndim > 1 and x.dtype.kind == "f")
        samples = {name: Sample.of(model[name]) for name in matrices}
        num_refactored = 0
        num_trained = 0
        for name, new in samples.items():
            old = self._last.get(name)
            if old is None or old.shape != new.shape:
                continue
            if (old.entries == new.entries).all():
                continue
            # Factors change less as the run converges, so they need to move far once.
            is_suspect = self.is_found or _has_moved_far(old, new)
            if is_suspect and is_orthogonal(model[name]):
                num_refactored += new.size
            else:
                num_trained += new.size
        if num_refactored + num_trained > 0:  # the same model again shows nothing
            self.is_found = num_refactored > num_trained
        self._last = samples

    def state_dict(self) -> dict[str, Any]:
        """Return the state for a checkpoint."""
        last = {name: [x.shape, x.entries] for name, x in self._last.items()}
        return {"is_found": self.is_found, "last": last}

    @classmethod
    def from_state_dict(cls, plain: Mapping[str, Any]) -> Self:
        """Restore the detector from a checkpoint."""
        last = {n: Sample(tuple(shape), x) for n, (shape, x) in plain["last"].items()}
        return cls(plain["is_found"], last)


def _has_moved_far(old: Sample, new: Sample) -> bool:
    change = compute_squared_norm([new.entries - old.entries])
    return change > _MIN_CHANGE * compute_squared_norm([new.entries])
