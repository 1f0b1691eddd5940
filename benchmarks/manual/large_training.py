"""Accuracy and traffic of the defaults on the tasks of `benchmarks.large_tasks`."""

from __future__ import annotations

from collections import Counter

from .. import accuracy
from ..large_tasks import TASKS
from .fine_tuning import PLAIN_LINKS
from .results import Figures


def measure(task: str, seed: int, **links: str) -> Figures:
    """Return a run's score, and the bytes of each client's first and later rounds."""
    found = accuracy.run_task(
        TASKS[task], seed, None if links == PLAIN_LINKS else links
    )
    sizes, trained = Counter[str](), set[int]()
    for call in found.calls:
        when = "later" if call.client in trained else "first"
        sizes.update({f"{when}_up": call.bytes_up, f"{when}_down": call.bytes_down})
        if call.kind == "train":
            trained.add(call.client)
    return {"score": found.accuracy, **sizes, "seconds": found.seconds}
