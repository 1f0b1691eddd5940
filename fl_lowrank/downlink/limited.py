"""Encodes a delta that a client's download limit cuts short.

The server knows what the client then holds, so later deltas deliver the rest.
"""

import math
from dataclasses import dataclass, replace

from ..compressors import Budget
from ..model.codec import ModelCodec
from ..model.lazy import NumpyViews
from ..model.side_by_side import map_jobs
from ..plan.downlink import Plans, apply_findings
from ..plan.rules import ArrayPlan, Mode, Reason
from ..plan.values import compute_squared_norm
from ..sampling import Projections
from ..types import Tensors
from .delivery import Encoding, Sender
from .delta import difference
from .encoder import Delta
from .precision import Precision
from .store import History, Reference
from .target import Target

#: A small array is exact because that adds little to a usual message. In a cut one,
#: that holds only up to so many entries.
_MAX_EXACT_ENTRIES = 16


@dataclass(frozen=True)
class Cutter:
    """Encodes a target for one reference, with a hard limit on the size.

    Attributes
    ----------
    sender : Sender
        Its results are neither replayed nor offered to other clients.
    base, held, history
        The reference, its arrays and its history, all in the target's layout.
    """

    sender: Sender
    base: Reference
    held: Tensors
    history: History

    @classmethod
    def start_from(cls, sender: Sender, base: Reference) -> Cutter | None:
        """Return the cutter for a stored reference; None if the target is unrelated."""
        if sender.abandoned:  # the client would train the abandoned model meanwhile
            return None
        delivery = replace(sender.delivery, created=[])
        sender = replace(sender, delivery=delivery, replays=False, is_preferred=True)
        matched = sender.match_layout(base, sender.store.read(base))
        return None if matched is None else cls(sender, *matched)

    def encode(self, budget: int) -> tuple[int, tuple[Delta, bytes]]:
        """Encode the delta for `fit_budget`; raise `NotFiniteError` if there is none.

        There is no review, which would answer the large error with a larger message.
        """
        sender = self.sender
        precision = Precision(
            ModelCodec(Budget(budget)),
            step=math.inf,
            limits={},
            tolerances={},
            reason=None,
            is_refinable=False,
            new=set(),
            frozen=[],
        )
        plans = self._plan_arrays()
        delta = Delta(self.held, sender.target, precision, plans, None, {}, sender.rng)
        (data,) = map_jobs(Delta.compress, [delta], sender.target.lossy)
        return len(data), (delta, data)

    def _plan_arrays(self) -> Plans:
        sender = self.sender
        views = sender.target.model.views
        found = self.history.findings.items()
        lossless = {n: why for n, why in found if why.rule.mode is not Mode.RELATIVE}
        plans = apply_findings(
            sender.delivery.plans,
            lossless,
            views,
            NumpyViews(self.held),
            sender.patterns,
        )
        for name, plan in plans.items():
            if plan.reason is Reason.SMALL and views[name].size > _MAX_EXACT_ENTRIES:
                plans[name] = ArrayPlan(Mode.COMPRESSED, Reason.DEFAULT, plan.base)
        return plans

    def store_result(self, delta: Delta, data: bytes) -> Encoding:
        """Store a delta's result as the client's next reference."""
        target = self.sender.target
        moves = target.measure_moves(self.history.projections)
        frozen = [name for name in self.history.frozen if not moves.get(name)]
        history = self.history._replace(
            projections=target.projections,
            frozen=frozen,
            originals={n: x for n, x in self.history.originals.items() if n in frozen},
        )
        result = self.sender.add_reference(delta.result, history, self.base, data)
        result.is_cut = True
        return Encoding(result, b"", delta.plans)


def measure_lag(target: Target, held: Tensors, first: Projections) -> float:
    """Return a client's squared error, relative to the model's way from ``first``.

    The model's norm would be no measure: most of it is the initial model, and an error
    of a thousandth of it can be all that training has achieved.
    """
    changes = difference(target.tensors, held, target.lossy)
    error = compute_squared_norm(x.numpy() for x in changes.values())
    way = sum(target.measure_moves(first).values())
    return error / way if way > 0.0 else math.inf if error > 0.0 else 0.0
