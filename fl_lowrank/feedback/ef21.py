"""EF21 and EF21-SGDM, in which client and server track the same update estimate."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import ClassVar

from torch import Tensor

from ..errors import SettingError
from ..types import Guarantee
from .base import Feedback, Tensors, reason_to_reject_expanding


class Tracking(Feedback):
    """Base of methods in which both sides add each message to a shared estimate."""

    has_share: ClassVar[bool] = True

    def share(self, sent: Tensors) -> dict[str, Tensor]:
        """Return the change of the shared estimate, which is the message itself."""
        return dict(sent)

    def estimate(
        self, total: Tensors, arrived: Tensors, weight: float, members: float
    ) -> dict[str, Tensor]:
        """Return the mean of all clients' estimates, times the participation rate.

        Under partial participation, this factor prevents stale updates from being
        applied again in full every round.
        """
        factor = weight / members**2
        return {
            k: (total[k] + v if k in total else v) * factor for k, v in arrived.items()
        }


@dataclass(frozen=True)
class EF21(Tracking):
    """EF21: compress the difference between the update and a shared estimate of it.

    The server keeps the sum of all clients' estimates and uses it in place of the sum
    of their updates. Requires a ``Contractive`` compressor. With full participation it
    converges linearly on heterogeneous quadratics; with partial participation the
    server's estimate is stale.

    References
    ----------
    P. Richtarik, I. Sokolov, I. Fatkhullin, "EF21: A New, Simpler, Theoretically
    Better, and Practically Faster Error Feedback", NeurIPS 2021, arXiv 2106.05203,
    algorithm 2. Unlike in the paper, under partial participation the estimate is
    multiplied by the participants' fraction of the total client weight.

    Examples
    --------
    >>> import torch
    >>> memory, update = {"w": torch.tensor([0.5])}, {"w": torch.tensor([1.5])}
    >>> memory, to_send = EF21().prepare(memory, update)
    >>> to_send["w"]
    tensor([1.])
    >>> EF21().settle(memory, to_send, applied=True)["w"]
    tensor([1.5000])
    """

    name: ClassVar[str] = "ef21"

    def prepare(
        self, memory: Tensors, update: Tensors
    ) -> tuple[dict[str, Tensor], dict[str, Tensor]]:
        """Compress the difference between the update and the shared estimate."""
        return dict(memory), {k: u - memory[k] for k, u in update.items()}

    def after(self, memory: Tensors, sent: Tensors) -> dict[str, Tensor]:
        """Add the message to the shared estimate, as the receiver did."""
        return dict(memory) | self.moved(memory, sent)

    def refusal(self, guarantee: Guarantee) -> str | None:
        """Reject compressors whose error can be as large as their input."""
        return reason_to_reject_expanding(guarantee)


@dataclass(frozen=True)
class EF21SGDM(EF21):
    """EF21 with momentum: track a moving average of the updates, which reduces noise.

    The client keeps ``v = (1 - momentum) v + momentum u``, starting from ``v = u``, and
    compresses the difference between ``v`` and the shared estimate. ``v`` depends only
    on the client's own updates, so it advances even if the message is lost. The
    communication cost is the same as for EF21.

    Parameters
    ----------
    momentum : float
        Weight of the newest update, in (0, 1]; 1 is EF21.

    References
    ----------
    I. Fatkhullin, A. Tyurin, P. Richtarik, "Momentum Provably Improves Error
    Feedback!", NeurIPS 2023, arXiv 2305.15155, algorithm 1.

    Examples
    --------
    >>> import torch
    >>> memory = {"w": torch.tensor([0.5]), "mean/w": torch.tensor([1.0])}
    >>> _, to_send = EF21SGDM(0.5).prepare(memory, {"w": torch.tensor([2.0])})
    >>> to_send["w"]  # 1.5 - 0.5
    tensor([1.])
    """

    name: ClassVar[str] = "ef21sgdm"
    slots: ClassVar[tuple[str, ...]] = ("", "mean/")

    momentum: float = 0.1

    def __post_init__(self) -> None:
        if not 0.0 < self.momentum <= 1.0:
            msg = f"ef21sgdm: expected momentum in (0, 1], found {self.momentum}"
            raise SettingError(msg)

    def prepare(
        self, memory: Tensors, update: Tensors
    ) -> tuple[dict[str, Tensor], dict[str, Tensor]]:
        """Compress the moving average minus the shared estimate."""
        shared = extract_slot(memory, "", update)
        mean = extract_slot(memory, "mean/", update)
        if any(bool(v.any()) for v in mean.values()):
            mean = {k: v + self.momentum * (update[k] - v) for k, v in mean.items()}
        else:
            mean = dict(update)  # the average starts at the first update
        pending = join_slots({"": shared, "mean/": mean})
        return pending, {k: v - shared[k] for k, v in mean.items()}


def extract_slot(memory: Tensors, name: str, like: Tensors) -> dict[str, Tensor]:
    """Extract the tensors with one prefix from a state, keyed as in ``like``."""
    return {k: memory[name + k] for k in like}


def join_slots(slots: Mapping[str, Tensors]) -> dict[str, Tensor]:
    """Merge groups of tensors into one state, prefixing their keys."""
    return {name + k: v for name, part in slots.items() for k, v in part.items()}
