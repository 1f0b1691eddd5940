"""An in-process Flower grid for testing real strategies and ClientApps without Ray.

`LoopbackGrid` passes the messages of ``Strategy.start()`` to a ``ClientApp`` in the
same process, and serializes each message to protobuf on the way. With a `Faults` policy
it drops, duplicates, delays, corrupts and reorders messages, crashes clients, and
erases their state. `TimedGrid` adds a virtual clock. The pytest fixture in `fixtures`
creates both.
"""

from .faults import (
    DELIVERED,
    DUPLICATED,
    LOST,
    Copies,
    Crash,
    Fault,
    Faults,
    RandomFaults,
    ScriptedFaults,
    late,
)
from .grid import Federation, LoopbackGrid
from .records import Direction, Event, EventKind, MessageRecord
from .timed import TimedGrid

__all__ = [
    "DELIVERED",
    "DUPLICATED",
    "LOST",
    "Copies",
    "Crash",
    "Direction",
    "Event",
    "EventKind",
    "Fault",
    "Faults",
    "Federation",
    "LoopbackGrid",
    "MessageRecord",
    "RandomFaults",
    "ScriptedFaults",
    "TimedGrid",
    "late",
]
