"""Rate control of the shared quantization step, as it was before `StepController`.

The step is in the units of an update of weight 1, and only payload sizes count, without
headers. A run that was started with that release keeps this controller when it is
resumed, so that it ends with the same model.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from ..model.codec import ModelCodec
from ..model.step_controller import StepController
from ..wire.manifest import Manifest
from ..wire.requests import Request

_POWER = 2.5  # sizes are assumed to fall with this power of the step
_MAX_CHANGE = 2.0  # largest factor by which the step changes per round
_REPAID = 0.25  # fraction of the byte surplus or deficit corrected per round
_MAX_CREDIT = 4.0  # cap on the saved-up bytes, in messages
_MIN_SIZE = 0.2  # lower limit of the target, as a fraction of the requested size


@dataclass
class AbsoluteStep:
    """Adjust the quantization step to the observed sizes; see `StepController`."""

    value: float = 0.0
    due: float = 0.0
    _heard: list[tuple[float, float]] = field(default_factory=list)

    def record_reply(
        self, request: Request, manifest: Manifest, size: float, largest: float = 0.0
    ) -> None:
        """Record a message that was ``size`` times as large as requested."""
        del largest
        step = request.step or manifest.step
        if step > 0.0 and size > 0.0:
            self._heard.append((step, size))

    def counts_headers(self, codec: ModelCodec) -> bool:
        """Return False: only payloads count towards the size, not headers."""
        del codec
        return False

    def next_request_options(self, codec: ModelCodec) -> dict[str, float]:
        """Return the request options that carry the step for the next round."""
        del codec
        if self._heard:
            steps, sizes = (np.array(part) for part in zip(*self._heard, strict=True))
            self._heard = []
            self.due = min(self.due + 1.0 - float(sizes.mean()), _MAX_CREDIT)
            wanted = max(1.0 + _REPAID * self.due, _MIN_SIZE)
            found = float((sizes * steps**_POWER).mean() / wanted) ** (1.0 / _POWER)
            if self.value:
                least, most = self.value / _MAX_CHANGE, self.value * _MAX_CHANGE
                found = min(max(found, least), most)
            self.value = found
        return {"step": self.value}

    def state_dict(self) -> dict[str, Any]:
        """Return the state for a checkpoint."""
        self.value = self.next_request_options(ModelCodec("identity()"))["step"]
        return {"value": self.value, "due": self.due}


def load_step_controller(
    plain: Mapping[str, Any] | None,
) -> StepController | AbsoluteStep:
    """Restore the step controller from a checkpoint; the oldest ones have none."""
    if plain is None:
        return StepController()
    if "found" not in plain:
        return AbsoluteStep(**plain)
    return StepController.from_state_dict(plain)
