"""Compares each client's loss on the models that it receives with plain Flower's."""

import math
from dataclasses import dataclass
from typing import Any

import numpy as np

from tests.trained.apps import App
from tests.trained.runs import Run, run_app

#: By how much a client's loss may exceed that of plain Flower one round earlier.
MAX_EXCESS = 0.1
#: The growth of loss or bytes from which an app counts as worse than in another commit.
MAX_GROWTH = 0.05


@dataclass(frozen=True)
class Score:
    """How a compressed run compares with the plain one.

    Attributes
    ----------
    excess : float
        The relative excess loss of the worst client; see `compute_excess`.
    up, down, total : float
        The compression ratios, from the bytes of whole messages.
    failure : str
        What went wrong apart from the loss, if anything.
    """

    excess: float = math.inf
    up: float = 0.0
    down: float = 0.0
    total: float = 0.0
    failure: str = ""

    @property
    def is_good(self) -> bool:
        return self.excess <= MAX_EXCESS and not self.failure

    def list_regressions(self, old: Score) -> list[str]:
        has_grown = not 1 + self.excess <= (1 + MAX_GROWTH) * (1 + old.excess)
        is_worse = {
            "quality": has_grown or (old.is_good and not self.is_good),
            "bytes": (1 + MAX_GROWTH) * self.total < old.total,
        }
        return [aspect for aspect in is_worse if is_worse[aspect]]

    def __str__(self) -> str:
        ratios = f"{self.up:4.1f}x up, {self.down:4.1f}x down, {self.total:4.1f}x total"
        return f"loss {self.excess:+7.1%}, {ratios} {self.failure}".rstrip()


def compute_excess(run: Run, plain: Run) -> float:
    """Return by which fraction the worst client's mean loss exceeds plain Flower's.

    Error feedback delays a part of each update, so each model is compared with the
    worse of plain Flower's model and its predecessor.
    """
    ratios = []
    for client, task in enumerate(plain.tasks):
        found = allowed = 0.0
        for version, loss in run.losses[client]:
            versions = max(version - 1, 0), version
            allowed += max(task.compute_loss(plain.models[v][client]) for v in versions)
            found += loss
        ratios.append(found / allowed if run.losses[client] else math.inf)
    return float(np.max(ratios)) - 1  # unlike `max`, this keeps a NaN


def score_app(app: App, seed: int = 0, **settings: Any) -> Score:
    """Run an app with and without compression; ``settings`` go to `Compressed`."""
    if app.preset != "default":  # earlier releases lack the argument
        settings["preset"] = app.preset
    plain = run_app(app, seed, None)
    run = run_app(app, seed, settings)
    return Score(
        compute_excess(run, plain),
        up=plain.bytes_up / run.bytes_up,
        down=plain.bytes_down / run.bytes_down,
        total=(plain.bytes_up + plain.bytes_down) / (run.bytes_up + run.bytes_down),
        failure=f"{run.num_missing} failed replies" if run.num_missing else "",
    )
