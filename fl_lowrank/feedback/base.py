"""The interface of error-feedback methods: pure functions for sender and receiver.

This module also has `Plain` and `EF`, which need no state on the receiver.
"""

from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, fields, replace
from typing import ClassVar

import torch
from torch import Tensor

from ..errors import DivergenceError, SettingError
from ..numerics.entries import require_real
from ..types import Exact, Guarantee, NoGuarantee, Shape, Unbiased, weakest
from ..types import Tensors as Tensors


class Feedback(ABC):
    """Base class of error-feedback methods; subclasses are frozen dataclasses.

    The sender's state is passed as ``memory``. ``prepare`` returns the state to keep
    while the message is in flight, and the tensors to compress. ``settle`` returns the
    next state once the sender knows whether the message was applied.
    ``share`` and ``estimate`` are called by the receiver.
    """

    name: ClassVar[str]
    #: True for a *stateful method*: the receiver keeps the sum of the vectors that it
    #: shares with each client.
    has_share: ClassVar[bool] = False
    #: True if the sender keeps any state.
    has_memory: ClassVar[bool] = True
    #: True if the mean is over the vectors of all clients, even if the server stores
    #: each sender's vector separately.
    over_members: ClassVar[bool] = False
    #: Key prefixes of the state vectors kept per tensor; the vector that ``share``
    #: updates has the empty prefix.
    slots: ClassVar[tuple[str, ...]] = ("",)
    #: Those of `slots` that hold a residual although the method has a shared vector.
    #: They include the update while it is in flight, so a rollback must restore them.
    residual_slots: ClassVar[tuple[str, ...]] = ()
    #: Names of the settings whose values are strings; all others are numbers.
    words: ClassVar[tuple[str, ...]] = ()

    def init(self, like: Tensors) -> dict[str, Tensor]:
        """Return an all-zero state for updates of these shapes."""
        return {
            slot + k: torch.zeros_like(v)
            for slot in self.slots
            for k, v in like.items()
        }

    def keys(self, names: Iterable[str]) -> list[str]:
        """Return the keys of the state for tensors with these names."""
        names = list(names)
        return [slot + name for slot in self.slots for name in names]

    def fits(self, memory: Tensors, shapes: Mapping[str, Shape]) -> bool:
        """Return whether a state matches this method and these shapes."""
        wanted = {key: shape for k, shape in shapes.items() for key in self.keys([k])}
        return {k: tuple(v.shape) for k, v in memory.items()} == wanted

    def of(self, name: str) -> Feedback:
        """Return the method for one array; rules can give each array its own."""
        del name
        return self

    def begin(self, memory: Tensors) -> dict[str, Tensor]:
        """Return what the sender adds to the received model before training.

        By default this is nothing. The update is then measured from that starting
        point.
        """
        del memory
        return {}

    @abstractmethod
    def prepare(
        self, memory: Tensors, update: Tensors
    ) -> tuple[dict[str, Tensor], dict[str, Tensor]]:
        """Return the state while the message is in flight, and what to compress."""

    def settle(
        self, memory: Tensors, sent: Tensors, *, applied: bool
    ) -> dict[str, Tensor]:
        """Return the state once it is known whether the message ``sent`` was applied.

        If it was not, the state stays as `prepare` returned it. With `EF`, that state
        includes the lost update, which is therefore sent later. To discard the update
        instead, continue from the state before `prepare`.
        """
        return self.after(memory, sent) if applied else dict(memory)

    def after(self, memory: Tensors, sent: Tensors) -> dict[str, Tensor]:
        """Return the state after the message ``sent`` was applied."""
        # No default fits all methods, so each subclass defines its own.
        raise NotImplementedError

    def share(self, sent: Tensors) -> dict[str, Tensor]:
        """Return what the receiver adds to its sum; empty unless `has_share`."""
        del sent
        return {}

    def moved(self, shared: Tensors, sent: Tensors) -> dict[str, Tensor]:
        """Return a sender's shared vector after a message, bit for bit."""
        return {k: shared[k] + v.to(shared[k]) for k, v in self.share(sent).items()}

    def estimate(
        self, total: Tensors, arrived: Tensors, weight: float, members: float
    ) -> dict[str, Tensor]:
        """Return the receiver's estimate of the mean update.

        Parameters
        ----------
        total : Tensors
            Sum of the shared vectors before this round; empty for none.
        arrived : Tensors
            Sum of the messages of this round.
        weight : float
            Total weight of this round's senders.
        members : float
            Total weight of all clients with a vector in the sum, including this round's
            senders.
        """
        del total, members
        return {k: v / weight for k, v in arrived.items()}

    @abstractmethod
    def refusal(self, guarantee: Guarantee) -> str | None:
        """Return why a compressor with this guarantee is unusable, or None."""

    def fitted(self, guarantee: Guarantee) -> Feedback:
        """Fill in settings that depend on the compressor's guarantee."""
        del guarantee
        return self

    def __str__(self) -> str:
        given = (
            f"{f.name}={value}"
            for f in fields(self)  # type: ignore[arg-type]  # subclasses are dataclasses
            if (value := getattr(self, f.name)) is not None
        )
        text = ", ".join(given)
        return f"{self.name}({text})" if text else self.name


@dataclass(frozen=True)
class Plain(Feedback):
    """No error feedback: the compression error is discarded."""

    name: ClassVar[str] = "plain"
    has_memory: ClassVar[bool] = False
    slots: ClassVar[tuple[str, ...]] = ()

    def prepare(
        self, memory: Tensors, update: Tensors
    ) -> tuple[dict[str, Tensor], dict[str, Tensor]]:
        """Compress the update as it is."""
        del memory
        return {}, dict(update)

    def after(self, memory: Tensors, sent: Tensors) -> dict[str, Tensor]:
        """Return an empty state."""
        del memory, sent
        return {}

    def refusal(self, guarantee: Guarantee) -> None:
        """Accept any compressor, even a biased one."""
        del guarantee


_PRECISIONS = {
    "float16": torch.float16,
    "bfloat16": torch.bfloat16,
    "float32": torch.float32,
}


#: Default of ``ahead``. 1.0 causes client drift in long runs; 0.0 lets the residual
#: grow for arrays that are recomputed every round.
_AHEAD = 0.5


@dataclass(frozen=True)
class EF(Feedback):
    """Error feedback: add the compression error (residual) to the next update.

    The sum of all updates equals the sum of all applied messages plus the residual.
    Requires a ``Contractive`` compressor. With a constant learning rate it converges
    only to an error floor on non-IID data, but with local training and partial
    participation it is the most robust choice.

    Parameters
    ----------
    precision : str, optional
        Dtype in which the residual is stored: ``float16``, ``bfloat16`` or ``float32``;
        by default that of the updates. Sums are computed in the dtype of the updates.
        Residual plus update is rounded once, before compression, so the stored sum is
        the one that is compressed. The identity above therefore holds for updates
        perturbed by at most 2^-8 (bfloat16) or 2^-11 (float16; or 2^-25 absolutely) of
        the rounded sum. The residual after a message is rounded likewise. Methods that
        share state with the receiver have no such setting.
    decay : float, optional
        Fraction of the residual, in (0, 1], that is kept from one update to the next.
        Values below 1 discount old errors, which helps at very high compression ratios;
        the identity above then omits the decayed part.
    ahead : float, optional
        Step-ahead error feedback: the fraction of the residual, in [0, 1], that the
        sender adds to the received model before training; 0.5 by default. If training
        preserves a fraction J of such a shift, the residual counts
        ``1 - ahead (1 - J)`` times. With small learning rates that is once. An array
        that training recomputes from scratch has already compensated for the error, so
        its residual is halved each round instead of being applied again and again.

    References
    ----------
    F. Seide, H. Fu, J. Droppo, G. Li, D. Yu, "1-Bit Stochastic Gradient Descent",
    Interspeech 2014; S. P. Karimireddy, Q. Rebjock, S. Stich, M. Jaggi, "Error Feedback
    Fixes SignSGD", ICML 2019, arXiv 1901.09847. Difference: the storage precision.
    Decay: A. Sarfi et al., "Communication Efficient LLM Pre-training with SparseLoCo",
    2025, arXiv 2508.15706.
    Step-ahead: A. Xu, Z. Huo, H. Huang, "Step-Ahead Error Feedback
    for Distributed Training with Compressed Gradient", AAAI 2021, arXiv 2008.05823.
    Partial step-ahead: D. Redie, R. Arablouei, S. Werner, "SA-PEF: Step-Ahead Partial
    Error Feedback for Efficient Federated Learning", TMLR 2026, arXiv 2601.20738.

    Examples
    --------
    >>> memory, update = {"w": torch.tensor([0.5])}, {"w": torch.tensor([1.0])}
    >>> _, to_send = EF().prepare(memory, update)
    >>> to_send["w"]
    tensor([1.5000])
    >>> EF(ahead=0.5).begin(memory)["w"]
    tensor([0.2500])
    """

    name: ClassVar[str] = "ef"
    words: ClassVar[tuple[str, ...]] = ("precision",)

    precision: str | None = field(default=None, metadata={"choices": _PRECISIONS})
    decay: float | None = None
    ahead: float | None = None

    def __post_init__(self) -> None:
        if self.precision is not None and self.precision not in _PRECISIONS:
            msg = (
                f"ef: expected precision {', '.join(_PRECISIONS)}, found "
                f"{self.precision!r}; omit it to use the dtype of the updates"
            )
            raise SettingError(msg)
        if self.decay is not None and not 0.0 < self.decay <= 1.0:
            msg = (
                f"ef: expected a decay in (0, 1], found {self.decay}; 1 keeps all of "
                "the residual"
            )
            raise SettingError(msg)
        if self.ahead is not None and not 0.0 <= self.ahead <= 1.0:
            msg = f"ef: expected ahead in [0, 1], found {self.ahead}; write ahead=0.5"
            raise SettingError(msg)

    def begin(self, memory: Tensors) -> dict[str, Tensor]:
        """Return the fraction ``ahead`` of the residual, in at least float32."""
        if not self.ahead:
            return {}
        wide = (torch.promote_types(x.dtype, torch.float32) for x in memory.values())
        part = self.ahead
        return {
            k: x.to(w) * part for (k, x), w in zip(memory.items(), wide, strict=True)
        }

    def init(self, like: Tensors) -> dict[str, Tensor]:
        """Return an all-zero residual in the storage dtype."""
        dtype = _PRECISIONS.get(str(self.precision))
        return {k: torch.zeros_like(v, dtype=dtype) for k, v in like.items()}

    def prepare(
        self, memory: Tensors, update: Tensors
    ) -> tuple[dict[str, Tensor], dict[str, Tensor]]:
        """Compress the sum of the residual and the update.

        Raises
        ------
        InputError
            If the sum is too large for the precision.
        """
        kept = 1.0 if self.decay is None else self.decay
        total = {k: torch.add(u, memory[k], alpha=kept) for k, u in update.items()}
        if self.precision is None:
            return total, dict(total)
        stored = {k: self._stored(v) for k, v in total.items()}
        return stored, {k: v.to(total[k]) for k, v in stored.items()}

    def after(self, memory: Tensors, sent: Tensors) -> dict[str, Tensor]:
        """Subtract the decoded message from the residual."""
        if self.precision is None:
            return {k: m - sent[k].to(m) for k, m in memory.items()}
        return {k: self._stored(m.to(sent[k]) - sent[k]) for k, m in memory.items()}

    def refusal(self, guarantee: Guarantee) -> str | None:
        """Reject compressors whose error can be as large as their input."""
        return reason_to_reject_expanding(guarantee)

    def fitted(self, guarantee: Guarantee) -> EF:
        """Fill in the default of ``ahead``."""
        del guarantee
        return replace(self, ahead=_AHEAD) if self.ahead is None else self

    def _stored(self, x: Tensor) -> Tensor:
        """Round to the storage dtype; raise `DivergenceError` on overflow."""
        require_real("ef with precision=", x.dtype)
        stored = x.to(_PRECISIONS[str(self.precision)])
        if bool(stored.isinf().any()):
            msg = (
                f"ef: residual plus update is up to {float(x.abs().max()):.3g} (model "
                f"delta divided by the learning rate), which {self.precision} cannot "
                "hold; unless training has diverged, use precision=bfloat16, or omit "
                "precision"
            )
            raise DivergenceError(msg)
        return stored


def check_pair(feedback: Feedback, guarantee: Guarantee, what: str) -> None:
    """Reject a compressor that is incompatible with an error-feedback method.

    Raises
    ------
    SettingError
        With the reason, and what to use instead.
    """
    reason = feedback.refusal(weakest([guarantee]))
    if reason is not None:
        msg = f'feedback="{feedback}" cannot be used with {what}: {reason}'
        raise SettingError(msg)


def reason_to_reject_expanding(guarantee: Guarantee) -> str | None:
    """Return why a compressor would make the residual grow, or None."""
    match guarantee:
        case Unbiased() if guarantee.expands:
            return (
                f"its variance is up to {guarantee.omega:.3g} times its input, so the "
                "residual would grow; write shrunk(inner=...) around it"
            )
        case NoGuarantee(reason, True):
            return (
                f"its error can be larger than its input ({reason}), so the residual "
                "would grow; write shrunk(inner=...) around its unbiased part"
            )
    return None


def relative_variance_of(guarantee: Guarantee) -> float | None:
    """Return omega of an unbiased compressor, or None for a biased one."""
    match guarantee:
        case Exact():
            return 0.0
        case Unbiased():
            return guarantee.omega
    return None


def reason_to_reject_biased(guarantee: Guarantee) -> str | None:
    """Return why a biased compressor is rejected, or None if it is unbiased."""
    if relative_variance_of(guarantee) is not None:
        return None
    found = guarantee.reason if isinstance(guarantee, NoGuarantee) else str(guarantee)
    return (
        f"it needs unbiased compression everywhere, found: {found}; use randk, "
        'natural_stochastic, sparse_dithering_unbiased, or feedback="ef21"'
    )
