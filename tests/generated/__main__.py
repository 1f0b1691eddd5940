"""Checks generated federations for as long as asked, and lists each kind of failure."""

import gc
import os
import sys
import time
import warnings
from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from unittest import mock

import torch
from hypothesis.strategies import SearchStrategy

from tests.generated.app import App
from tests.generated.checking import Tally, check_app
from tests.generated.drawing import (
    draw_apps,
    draw_decaying_apps,
    draw_late_apps,
    draw_ordinary_apps,
    draw_troubled_apps,
)
from tests.generated.limited_apps import draw_limited_apps
from tests.generated.rules import (
    APPS_BY_CHECK,
    APPS_BY_RULE,
    APPS_OF_FLEETS,
    APPS_OUT_OF_STEP,
    APPS_WITH_SILENT_CLIENT,
    LARGE_FLEET_CHOICES,
)
from tests.generated.sampling import check_sample
from tests.generated.soaking import classify_failure, parse_arguments

_BATCH_SIZE = 20
_BATCH_SIZE_OF_LONG_APPS = 3


def _list_batches() -> Iterator[tuple[SearchStrategy[App], int]]:
    """Alternate between unrestricted apps and those for a guarantee or a rule."""
    samples = APPS_BY_CHECK | APPS_OF_FLEETS | APPS_OUT_OF_STEP | APPS_BY_RULE
    while True:
        yield draw_ordinary_apps(**LARGE_FLEET_CHOICES), _BATCH_SIZE_OF_LONG_APPS
        yield APPS_WITH_SILENT_CLIENT, _BATCH_SIZE_OF_LONG_APPS
        for apps in samples.values():
            yield draw_apps(), _BATCH_SIZE
            yield apps, _BATCH_SIZE
            yield draw_limited_apps(), _BATCH_SIZE // 2
            yield draw_decaying_apps(), _BATCH_SIZE // 2
            yield draw_late_apps(), _BATCH_SIZE // 2
            yield draw_troubled_apps(), _BATCH_SIZE_OF_LONG_APPS


class Soak:
    """The counts of a soak test, and its failures by kind."""

    def __init__(self, *, shrinks: bool) -> None:
        self.shrinks = shrinks
        self.tally = Tally()
        self.failures: dict[str, list[App]] = defaultdict(list)

    def run_batch(self, apps: SearchStrategy[App], num_apps: int, seed: str) -> None:
        known = set(self.failures)
        check_sample(self._record_failure, apps, num_apps, seed)
        for kind in sorted(self.failures.keys() - known) if self.shrinks else ():
            self._shrink_failure(kind, apps, num_apps, seed)

    def _record_failure(self, app: App) -> None:
        try:
            check_app(app, self.tally)
        except Exception as error:
            self.failures[classify_failure(error)].append(app)
            print(f"{type(error).__name__}: {error}\n    {app!r}", flush=True)

    def _shrink_failure(
        self, kind: str, apps: SearchStrategy[App], num_apps: int, seed: str
    ) -> None:
        """Repeat a batch, in which only one kind of failure counts."""
        failing = []

        def check(app: App) -> None:
            try:
                check_app(app)
            except Exception as error:
                if classify_failure(error) == kind:
                    failing.append(app)
                    raise

        with suppress(Exception):  # the failure, which `failing` records
            check_sample(check, apps, num_apps, seed)
        if failing:
            self.failures[kind][0] = failing[-1]

    def print_summary(self) -> None:
        print(self.tally)
        missed = [rule for rule in APPS_BY_RULE if not self.tally.reasons[rule]]
        print(f"array rules not reached: {', '.join(missed) or 'none'}")
        for kind, apps in self.failures.items():
            smallest = min(map(repr, apps), key=len)
            print(f"\nFAILED {len(apps)} times: {kind}\n    check_app({smallest})")


def main() -> int:
    arguments = parse_arguments(__doc__)
    end = time.monotonic() + 60.0 * arguments.minutes
    print(f"seed {arguments.seed}", flush=True)
    soak = Soak(shrinks=not arguments.no_shrink)
    torch.set_num_threads(1)
    warnings.simplefilter("error")
    gc.freeze()  # Flower runs the collector when it converts arrays
    # Hypothesis then cannot see who holds its own generator.
    warnings.filterwarnings("ignore", "It looks like `register_random`")
    with mock.patch.object(os, "fsync", id), suppress(KeyboardInterrupt):
        for batch, (apps, size) in enumerate(_list_batches()):
            left = arguments.count - soak.tally.num_apps
            has_failed = arguments.exitfirst and soak.failures
            if not left or has_failed or time.monotonic() > end:
                break
            soak.run_batch(apps, min(left, size), f"{arguments.seed}/{batch}")
    gc.unfreeze()
    soak.print_summary()
    return 1 if soak.failures else 0


if __name__ == "__main__":
    sys.exit(main())
