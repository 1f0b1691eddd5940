"""Runs a check on a number of generated apps, reproducibly for a seed."""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field, fields
from itertools import count
from unittest import mock

import hypothesis
from hypothesis import HealthCheck, Phase
from hypothesis.internal.conjecture import providers
from hypothesis.strategies import SearchStrategy

from tests.generated.app import App

#: Examples of one Hypothesis run, of which about a quarter are checked.
_BATCH_SIZE = 100
#: Hypothesis follows each new example with several variations of it. An app is worth
#: its time only if it differs from the last one in so many fields.
_MIN_DIFFERENCES = 5


class _Complete(BaseException):
    """Ends a batch early; Hypothesis would take an `Exception` for a failure."""


@dataclass
class _Sample:
    check: Callable[[App], None]
    num_apps: int
    checked: list[App] = field(default_factory=list)
    has_failed: bool = False

    def offer(self, app: App) -> None:
        """Check an app if it is needed: while shrinking, every app is."""
        if not self.has_failed:
            if len(self.checked) == self.num_apps:
                raise _Complete
            if not self._is_new(app):
                return
            self.checked.append(app)
        try:
            self.check(app)
        except Exception:
            self.has_failed = True
            raise

    def _is_new(self, app: App) -> bool:
        if not self.checked:
            return True
        last, names = self.checked[-1], (f.name for f in fields(app))
        differences = [getattr(app, name) != getattr(last, name) for name in names]
        needed = min(_MIN_DIFFERENCES, len(differences) // 2)
        return sum(differences) >= needed and app not in self.checked


def check_sample(
    check: Callable[[App], None], apps: SearchStrategy[App], num_apps: int, seed: str
) -> None:
    """Check ``num_apps`` different apps; shrink the first failure, and raise it."""
    sample = _Sample(check, num_apps)

    @hypothesis.settings(
        max_examples=_BATCH_SIZE,
        phases=(Phase.generate, Phase.shrink),
        database=None,
        deadline=None,
        report_multiple_bugs=False,
        suppress_health_check=list(HealthCheck),
    )
    @hypothesis.given(apps)
    def check_batch(app: App) -> None:
        sample.offer(app)

    # Hypothesis also draws constants from the source of all imported modules, so the
    # sample would depend on which other tests were collected.
    with mock.patch.object(providers, "_get_local_constants", providers.Constants):
        for batch in count():
            with suppress(_Complete):
                hypothesis.seed(f"{seed}/{batch}")(check_batch)()
            if len(sample.checked) == num_apps:
                return
