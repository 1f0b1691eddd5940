"""Remembers the arrays of the first model that only rounding has changed since.

Sites may load a frozen backbone from their own file, and return it. A fingerprint tells
them that this is no update. But a mean of equal arrays changes their last bits, so a
site that starts late needs the fingerprint of the first model, and not of today's.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Self

import numpy as np

from fl_lowrank.downlink.reference_model import fingerprint_original
from fl_lowrank.downlink.target import Target
from fl_lowrank.plan.small_arrays import is_small
from fl_lowrank.plan.values import compute_squared_norm
from fl_lowrank.sampling import Projections

#: A server optimizer amplifies the rounding of a mean of equal arrays up to this error.
_MAX_NMSE = 1e-6


@dataclass
class FirstArrays:
    """Follows the models for training, and forgets each array that changes.

    Attributes
    ----------
    fingerprints : Mapping
        Of the first model's arrays; see `fingerprint_original`.
    first, last : Mapping
        The projections of these arrays in the first model, and in the last one.
    has_begun : bool
        Whether the first model has been seen.
    """

    fingerprints: Mapping[str, int] = field(default_factory=dict)
    first: Projections = field(default_factory=dict)
    last: Projections = field(default_factory=dict)
    has_begun: bool = False

    def record_model(
        self, target: Target, *, is_successor: bool, may_amplify: bool
    ) -> None:
        """Record a model, which may be what training has made of the last one.

        Any other model may be meant for other clients, who must learn nothing about
        the first. It then keeps only the arrays that are exactly the last model's.
        Only the rounding of a mean is allowed, unless a known optimizer ``may_amplify``
        it: within that tolerance, a group could test guesses about another's array.
        """
        if not self.has_begun:
            self.has_begun = True
            self.fingerprints = {  # a small array arrives exactly
                name: fingerprint_original(name, x)
                for name, x in target.tensors.items()
                if not is_small(x.shape)
            }
            self.first = self.last = target.projections
        now, moves = target.projections, target.measure_moves(self.first)
        nmse = _MAX_NMSE if may_amplify else 0.0
        kept = [
            name
            for name in self.fingerprints
            if name in moves
            and moves[name] <= nmse * compute_squared_norm([self.first[name]])
            and (is_successor or np.array_equal(now[name], self.last[name]))
        ]
        self.fingerprints = {name: self.fingerprints[name] for name in kept}
        self.first = {name: self.first[name] for name in kept}
        self.last = {name: now[name] for name in kept}

    def state_dict(self) -> dict[str, Any]:
        """Return the state for a checkpoint."""
        return dict(vars(self))

    @classmethod
    def from_state_dict(cls, stored: Mapping[str, Any]) -> Self:
        """Restore the state from a checkpoint."""
        return cls(**stored)
