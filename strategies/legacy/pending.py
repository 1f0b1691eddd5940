"""The parameters of a result that waits for the other results of its round."""

from collections.abc import Callable
from typing import Any

from flwr.common import Parameters


class PendingParameters(Parameters):
    """Turns into Flower's own ``Parameters`` as soon as anything uses it.

    An update is judged against those of the other clients. A server that reads, edits
    or compares the parameters earlier has the result judged at that moment.
    """

    def __new__(cls, *args: Any, **kwargs: Any) -> Any:
        """Return ordinary parameters, for code that calls ``type(parameters)``."""
        return Parameters(*args, **kwargs)

    @classmethod
    def until(cls, settle: Callable[[], None]) -> Parameters:
        """Return parameters that call ``settle``, which must release them."""
        pending = object.__new__(cls)
        object.__setattr__(pending, "_settle", settle)
        return pending

    def __getattribute__(self, name: str) -> Any:
        _wait_for(self)
        return object.__getattribute__(self, name)

    def __setattr__(self, name: str, value: Any) -> None:
        _wait_for(self)
        object.__setattr__(self, name, value)

    def __delattr__(self, name: str) -> None:
        _wait_for(self)
        object.__delattr__(self, name)


def _wait_for(pending: Parameters) -> None:
    settle = object.__getattribute__(pending, "__dict__").get("_settle")
    if settle is not None:
        settle()


def release_parameters(pending: Parameters, final: Parameters) -> None:
    """Give pending parameters their values, and make them ordinary ones."""
    fields = object.__getattribute__(pending, "__dict__")
    fields.update(vars(final))
    del fields["_settle"]  # only now, since another thread may be reading
    object.__setattr__(pending, "__class__", Parameters)
