"""Which parameters have received a gradient in a step."""

from collections.abc import Mapping
from functools import partial
from typing import Any

from torch import Tensor


class ParameterUsage:
    """Records the parameters that backward passes reach.

    DDP discards the mean gradient of a parameter that no process has used, but does not
    tell a hook which those are. Their values do not tell either, since a parameter
    keeps the gradient of an earlier step until ``zero_grad`` is called.

    Attributes
    ----------
    used : set of str
        Names of the parameters that have received a gradient since the set was cleared.
    """

    def __init__(self, names: Mapping[Tensor, str]) -> None:
        self._names = names
        self.used: set[str] = set()
        for parameter, name in names.items():
            hook = partial(_mark_as_used, self.used, name)
            parameter.register_post_accumulate_grad_hook(hook)  # type: ignore[no-untyped-call]

    def __reduce__(self) -> tuple[Any, ...]:
        """Register the hooks again in a copy, since copied parameters have none."""
        return type(self), (self._names,)


def _mark_as_used(used: set[str], name: str, parameter: Tensor) -> None:
    del parameter
    used.add(name)
