"""Detects that a run has stalled at the error floor of classic error feedback.

On non-IID data the clients' updates do not vanish at the optimum; only their mean does.
Classic error feedback compresses these updates, so its compression error does not
vanish either, and the global model jitters around the optimum. EF21 and EF-DIANA
compress differences to earlier updates, and converge.
"""

from collections import deque
from dataclasses import dataclass, field

import numpy as np

from fl_lowrank.sampling import Arrays, Entries, sample_entries

#: Number of consecutive rounds that are examined.
WINDOW = 20
#: The squared distance covered in a window, over the sum of its squared steps, is above
#: 1 while a model makes progress, 1 for a random walk such as that of SGD,
#: and about ``1 / WINDOW`` for jitter around a fixed point.
_MAX_PROGRESS = 0.1
#: Smaller jitter, relative to the model's norm, is not worth a warning.
_MIN_JITTER = 1e-4


@dataclass
class ErrorFloorDetector:
    """Tracks a sample of the global model's entries over consecutive rounds.

    Only rounds with the same clients are compared, because partial participation causes
    jitter of its own.
    """

    _round: int = 0
    _clients: set[str] = field(default_factory=set)
    _previous_clients: set[str] = field(default_factory=set)
    _models: deque[Entries] = field(default_factory=lambda: deque(maxlen=WINDOW + 1))

    def observe(self, round_: int, client: str, model: Arrays) -> float | None:
        """Record that a client trained a model; return the jitter if the run stalls.

        The jitter is the root mean square change per round, relative to the model's
        norm. The result is None while the run makes progress.
        """
        if round_ <= self._round:  # one model per round is examined
            self._clients.add(client)
            return None
        parts = [sample_entries(x) for x in model.values() if x.dtype.kind == "f"]
        entries = np.concatenate([np.empty(0), *parts])
        entries = np.nan_to_num(entries, posinf=0.0, neginf=0.0)
        is_resized = bool(self._models) and len(self._models[-1]) != len(entries)
        if is_resized or self._clients != self._previous_clients:
            self._models.clear()
        self._round = round_
        self._previous_clients, self._clients = self._clients, {client}
        self._models.append(entries)
        return self._jitter() if len(self._models) > WINDOW else None

    def _jitter(self) -> float | None:
        models = np.stack(self._models)
        with np.errstate(all="ignore"):  # a model may be zero, or huge
            steps = np.square(np.diff(models, axis=0)).sum()
            progress = np.square(models[-1] - models[0]).sum() / steps
            jitter = np.sqrt(steps / WINDOW / np.square(models[-1]).sum())
        is_stalled = progress < _MAX_PROGRESS and _MIN_JITTER < jitter < np.inf
        return float(jitter) if is_stalled else None
