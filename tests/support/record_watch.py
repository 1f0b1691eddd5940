"""Notices changes to the records that an app or a mod keeps."""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import is_dataclass
from typing import Any

from flwr.app import Array, Context, Message

from fl_lowrank.flower.internals import ClientAppCallable


def take_snapshot(value: Any) -> Any:
    """Return a comparable copy of a record, or of a content."""
    if isinstance(value, Array):
        return value.dtype, tuple(value.shape), value.stype, value.data
    if isinstance(value, Mapping):
        return [(key, take_snapshot(x)) for key, x in value.items()]
    if is_dataclass(value):  # an instruction or a result of the legacy API
        return take_snapshot(vars(value))
    if isinstance(value, list):
        return [take_snapshot(x) for x in value]
    return value if isinstance(value, bytes) else repr(value)  # NaN is unequal to NaN


class RecordWatch:
    """Keeps records as an app may, and compares them with what they held at first.

    Attributes
    ----------
    labels : list of str
        The label of each record that has been kept.
    changed : list of str
        The labels of the records that `check` has found changed.
    """

    def __init__(self) -> None:
        self.labels: list[str] = []
        self.changed: list[str] = []
        self._kept: dict[int, tuple[str, Any, Any]] = {}

    def keep(self, label: str, record: Any) -> None:
        self.labels.append(label)
        self._kept.setdefault(id(record), (label, record, take_snapshot(record)))

    def check(self) -> None:
        """Compare all records, and release them."""
        kept, self._kept = self._kept.values(), {}
        self.changed += [label for label, x, old in kept if take_snapshot(x) != old]

    @contextmanager
    def editing(self) -> Iterator[None]:
        """Let the app change its own records."""
        kept = self._kept
        self.check()
        yield
        for key, (label, record, _) in kept.items():
            self._kept[key] = label, record, take_snapshot(record)

    def outer_mod(
        self, message: Message, context: Context, call_next: ClientAppCallable
    ) -> Message:
        """Keep the records of a message. A mod may replace records in the content."""
        for record in message.content.values():
            self.keep("outer mod", record)
        return call_next(message, context)

    def inner_mod(
        self, message: Message, context: Context, call_next: ClientAppCallable
    ) -> Message:
        """Keep the contents that the client's app has received and returned."""
        reply = call_next(message, context)
        self.keep("received by a client", message.content)
        if reply.has_content():
            self.keep("returned by a client", reply.content)
        return reply
