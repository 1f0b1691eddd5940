"""Error feedback combined with a DIANA shift: `EFDiana`."""

from dataclasses import dataclass
from typing import ClassVar

from torch import Tensor

from ..types import Guarantee
from .base import Tensors, reason_to_reject_expanding
from .ef21 import extract_slot, join_slots
from .variance import Diana


@dataclass(frozen=True)
class EFDiana(Diana):
    """Error feedback on the part of an update that earlier updates do not predict.

    Successive updates of a client are correlated. If it participates in every round, a
    moving average of its received updates, the shift, predicts half of the next update
    or more. Client and server both know the shift, and the client compresses
    ``residual + update - shift``. Requires a ``Contractive`` compressor.

    Parameters
    ----------
    rate : float
        Step size of the shift, in (0, 1]. The shift averages about ``1 / rate``
        updates.

    References
    ----------
    E. Gorbunov, D. Kovalev, D. Makarenko, P. Richtarik, "Linearly Converging Error
    Compensated SGD", NeurIPS 2020, arXiv 2010.12292 (EC-SGD-DIANA). The paper updates
    the shift with a second, unbiased message; here one message serves both purposes.

    Examples
    --------
    >>> import torch
    >>> memory = {"w": torch.tensor([1.0]), "error/w": torch.tensor([0.25])}
    >>> _, to_send = EFDiana().prepare(memory, {"w": torch.tensor([2.0])})
    >>> to_send["w"]
    tensor([1.2500])
    """

    name: ClassVar[str] = "efdiana"
    slots: ClassVar[tuple[str, ...]] = ("", "error/")
    residual_slots: ClassVar[tuple[str, ...]] = ("error/",)

    rate: float | None = 0.1

    def prepare(
        self, memory: Tensors, update: Tensors
    ) -> tuple[dict[str, Tensor], dict[str, Tensor]]:
        """Compress the residual plus the update, minus the shift."""
        shift = extract_slot(memory, "", update)
        error = extract_slot(memory, "error/", update)
        total = {k: u + error[k] for k, u in update.items()}
        to_send = {k: v - shift[k] for k, v in total.items()}
        return join_slots({"": shift, "error/": total}), to_send

    def after(self, memory: Tensors, sent: Tensors) -> dict[str, Tensor]:
        """Subtract shift and message from the residual, and update the shift."""
        shift = extract_slot(memory, "", sent)
        total = extract_slot(memory, "error/", sent)
        error = {k: v - shift[k] - sent[k].to(v) for k, v in total.items()}
        return join_slots({"": self.moved(shift, sent), "error/": error})

    def refusal(self, guarantee: Guarantee) -> str | None:
        """Reject compressors whose error can be as large as their input."""
        return reason_to_reject_expanding(guarantee)
