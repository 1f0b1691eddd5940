"""Per-array error feedback, selected by name patterns: `ByName`."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from fnmatch import fnmatchcase
from typing import ClassVar

from torch import Tensor

from ..errors import SettingError
from ..types import Guarantee
from .base import Feedback, Tensors


@dataclass(frozen=True)
class ByName(Feedback):
    """Apply to each array the error-feedback method of the first matching rule.

    The server treats all arrays alike, so methods with server-side state, such as
    ``ef21``, cannot be used in rules.

    Parameters
    ----------
    rules : tuple of (str, Feedback)
        Name patterns and their methods; the last pattern must be ``*``.

    Raises
    ------
    SettingError
        If a method has server-side state, or the last pattern is not ``*``.
    """

    name: ClassVar[str] = "rules"

    rules: tuple[tuple[str, Feedback], ...]

    def __post_init__(self) -> None:
        for pattern, feedback in self.rules:
            if feedback.has_share:
                msg = (
                    f"feedback: expected ef(...) or plain in rules, found '{pattern}: "
                    f"{feedback}', which keeps state on the server; use it for all "
                    f'arrays instead: feedback="{feedback}"'
                )
                raise SettingError(msg)
        if self.rules[-1][0] != "*":
            msg = f"feedback: no rule for the other arrays in '{self}'; add '; *: ef'"
            raise SettingError(msg)

    def __str__(self) -> str:
        return "; ".join(f"{pattern}: {feedback}" for pattern, feedback in self.rules)

    def of(self, name: str) -> Feedback:
        """Return the error-feedback method of one array."""
        return next(f for pattern, f in self.rules if fnmatchcase(name, pattern))

    def init(self, like: Tensors) -> dict[str, Tensor]:
        """Return an all-zero state, omitting arrays without error feedback."""
        parts = self._group_by_method(like)
        return {k: x for f, part in parts.items() for k, x in f.init(part).items()}

    def keys(self, names: Iterable[str]) -> list[str]:
        """Return the keys of the state for these arrays."""
        return [key for name in names for key in self.of(name).keys([name])]

    def begin(self, memory: Tensors) -> dict[str, Tensor]:
        """Call ``begin`` of each method on its arrays."""
        parts = self._group_by_method(memory)
        return {k: x for f, part in parts.items() for k, x in f.begin(part).items()}

    def prepare(
        self, memory: Tensors, update: Tensors
    ) -> tuple[dict[str, Tensor], dict[str, Tensor]]:
        """Call ``prepare`` of each method on its arrays."""
        kept, sent = dict[str, Tensor](), dict[str, Tensor]()
        for feedback, part in self._group_by_method(update).items():
            own = {key: memory[key] for key in feedback.keys(part)}
            after, to_send = feedback.prepare(own, part)
            kept |= after
            sent |= to_send
        return kept, {name: sent[name] for name in update}

    def after(self, memory: Tensors, sent: Tensors) -> dict[str, Tensor]:
        """Commit the state of each method for its arrays."""
        parts = self._group_by_method(memory)
        after = (f.settle(part, sent, applied=True) for f, part in parts.items())
        return {key: x for part in after for key, x in part.items()}

    def fitted(self, guarantee: Guarantee) -> ByName:
        """Fill in the default settings of each method."""
        return ByName(tuple((p, f.fitted(guarantee)) for p, f in self.rules))

    def refusal(self, guarantee: Guarantee) -> str | None:
        """Return the first reason for which a method rejects the compressor."""
        found = (feedback.refusal(guarantee) for _, feedback in self.rules)
        return next((reason for reason in found if reason), None)

    def _group_by_method(
        self, tensors: Tensors
    ) -> Mapping[Feedback, dict[str, Tensor]]:
        """Group arrays by their error-feedback method."""
        parts: dict[Feedback, dict[str, Tensor]] = {}
        for name, x in tensors.items():
            parts.setdefault(self.of(name), {})[name] = x
        return parts
