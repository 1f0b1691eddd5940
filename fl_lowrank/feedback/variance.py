"""DIANA and DASHA, which reduce the variance of unbiased compressors."""

from dataclasses import dataclass, replace
from typing import ClassVar

from torch import Tensor

from ..errors import SettingError
from ..types import Guarantee
from .base import Feedback, Tensors, reason_to_reject_biased, relative_variance_of
from .ef21 import Tracking, extract_slot, join_slots


def _check_rate(who: str, rate: float | None) -> None:
    if rate is not None and not 0.0 < rate <= 1.0:
        msg = (
            f"{who}: expected rate in (0, 1], found {rate}; omit it to use the default"
        )
        raise SettingError(msg)


def _require_rate(who: str, rate: float | None) -> float:
    if rate is None:
        msg = f"{who}: expected a rate; write {who}(rate=...) or use fitted(guarantee)"
        raise SettingError(msg)
    return rate


@dataclass(frozen=True)
class Diana(Feedback):
    """DIANA: compress the difference between the update and a learned shift ``h``.

    Client and server add ``rate`` times each message to the shift, so the variance of a
    random compressor vanishes as the shift approaches the update. The server's
    estimate, the mean of the shifts plus the mean of the messages, is unbiased.
    Requires an ``Unbiased`` compressor.

    Parameters
    ----------
    rate : float, optional
        Step size of the shift, in (0, 1]. The default is ``1 / (1 + omega)``, the
        largest value that the theory allows.

    References
    ----------
    K. Mishchenko, E. Gorbunov, M. Takac, P. Richtarik, "Distributed Learning with
    Compressed Gradient Differences", 2019, arXiv 1901.09269, algorithm 1.

    Examples
    --------
    >>> import torch
    >>> memory, update = {"w": torch.tensor([0.5])}, {"w": torch.tensor([1.5])}
    >>> memory, to_send = Diana(rate=0.5).prepare(memory, update)
    >>> Diana(rate=0.5).settle(memory, to_send, applied=True)["w"]
    tensor([1.])
    """

    name: ClassVar[str] = "diana"
    has_share: ClassVar[bool] = True
    over_members: ClassVar[bool] = True

    rate: float | None = None

    def __post_init__(self) -> None:
        _check_rate(self.name, self.rate)

    def fitted(self, guarantee: Guarantee) -> Diana:
        """Derive the default rate from the compressor's variance."""
        omega = relative_variance_of(guarantee)
        if self.rate is not None or omega is None:
            return self
        return replace(self, rate=1.0 / (1.0 + omega))

    def prepare(
        self, memory: Tensors, update: Tensors
    ) -> tuple[dict[str, Tensor], dict[str, Tensor]]:
        """Compress the difference between the update and the shift."""
        return dict(memory), {k: u - memory[k] for k, u in update.items()}

    def after(self, memory: Tensors, sent: Tensors) -> dict[str, Tensor]:
        """Update the shift as the receiver did."""
        return self.moved(memory, sent)

    def share(self, sent: Tensors) -> dict[str, Tensor]:
        """Return the change of the shift."""
        rate = _require_rate(self.name, self.rate)
        return {k: rate * v for k, v in sent.items()}

    def estimate(
        self, total: Tensors, arrived: Tensors, weight: float, members: float
    ) -> dict[str, Tensor]:
        """Return the mean shift of all clients plus the mean of the messages."""
        return {
            k: v / weight + (total[k] / members if k in total else 0.0)
            for k, v in arrived.items()
        }

    def refusal(self, guarantee: Guarantee) -> str | None:
        """Reject biased compressors."""
        return reason_to_reject_biased(guarantee)


@dataclass(frozen=True)
class Dasha(Tracking):
    """DASHA: compress the change of the update, to maintain a shared estimate ``g``.

    The message is ``u - h - rate (g - h)``, where ``h`` is the last update included in
    ``g``. The last term gradually removes the compression error from ``g``. Requires an
    ``Unbiased`` compressor and full gradients: this is the deterministic variant, which
    stores the last gradient. A lost message leaves ``g`` and ``h`` unchanged.

    Parameters
    ----------
    rate : float, optional
        In (0, 1]. The default is ``1 / (2 omega + 1)``, as in the theory.

    References
    ----------
    A. Tyurin, P. Richtarik, "DASHA: Distributed Nonconvex Optimization with
    Communication Compression, Optimal Oracle Complexity, and No Client
    Synchronization", ICLR 2023, arXiv 2202.01268, algorithm 1 (gradient setting).

    Examples
    --------
    >>> import torch
    >>> memory = {"w": torch.tensor([1.0]), "told/w": torch.tensor([0.5])}
    >>> _, to_send = Dasha(rate=0.5).prepare(memory, {"w": torch.tensor([2.0])})
    >>> to_send["w"]  # 2 - 0.5 - 0.5 * (1 - 0.5)
    tensor([1.2500])
    """

    name: ClassVar[str] = "dasha"
    slots: ClassVar[tuple[str, ...]] = ("", "told/", "newest/")

    rate: float | None = None

    def __post_init__(self) -> None:
        _check_rate(self.name, self.rate)

    def fitted(self, guarantee: Guarantee) -> Dasha:
        """Derive the default rate from the compressor's variance."""
        omega = relative_variance_of(guarantee)
        if self.rate is not None or omega is None:
            return self
        return replace(self, rate=1.0 / (2.0 * omega + 1.0))

    def prepare(
        self, memory: Tensors, update: Tensors
    ) -> tuple[dict[str, Tensor], dict[str, Tensor]]:
        """Compress the change of the update, plus a correction of the estimate."""
        rate = _require_rate(self.name, self.rate)
        shared = extract_slot(memory, "", update)
        reported = extract_slot(memory, "told/", update)
        to_send = {
            k: u - reported[k] - rate * (shared[k] - reported[k])
            for k, u in update.items()
        }
        return join_slots({"": shared, "told/": reported, "newest/": update}), to_send

    def after(self, memory: Tensors, sent: Tensors) -> dict[str, Tensor]:
        """Update the estimate as the receiver did, and store the update as ``h``."""
        shared = self.moved(memory, sent)
        newest = extract_slot(memory, "newest/", sent)
        return join_slots({"": shared, "told/": newest, "newest/": newest})

    def refusal(self, guarantee: Guarantee) -> str | None:
        """Reject biased compressors."""
        return reason_to_reject_biased(guarantee)
