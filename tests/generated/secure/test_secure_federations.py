"""Every mean is right in seeded samples of secure federations."""

from __future__ import annotations

from collections import Counter

import pytest

from tests.generated.properties.compare import Violation
from tests.generated.secure.app import THEMES, Array, SecureApp, draw_app
from tests.generated.secure.oracle import check_app

pytestmark = pytest.mark.ci

_INEXACT = {"mean within a window's error", "inexact mean with a warning"}
#: A check that the sample of each theme must reach.
_CHECKS = {
    "ordinary": "ordinary app",
    "computed arrays": "array received exactly",
    "gradients": "mean within Flower's rounding",
    "missed second request": "old model kept",
    "anything": "halted by Flower",
}


def check_theme(theme: str, count: int, *, compresses: bool = True) -> Counter[str]:
    apps = (draw_app(f"{theme}/{number}", theme) for number in range(count))
    return sum((check_app(app, compresses=compresses) for app in apps), Counter())


@pytest.mark.parametrize("theme", THEMES)
def test_each_mean_is_within_its_error_or_warns(theme: str) -> None:
    checks = check_theme(theme, 12 if theme == "anything" else 5)
    assert checks[_CHECKS[theme]]
    assert checks["mean within a window's error"]


def test_weights_that_start_from_zeros_do_not_keep_the_downlinks_error() -> None:
    arrays = Array(), Array("weights", (1, 5000)), Array("from zeros", (1, 5000))
    checks = check_app(SecureApp(arrays, examples=(20, 20, 333), seed=75))
    assert checks["ordinary app"]


def test_a_resume_that_must_resend_the_model_keeps_all_means_and_clients() -> None:
    """The oracle reaches the warnings only after every round has passed its checks."""
    arrays = Array("weights", (6000,)), Array("from zeros", (1, 5000))
    app = SecureApp(
        arrays, examples=(100, 20, 333), resume_after=1, evaluates=True, seed=484
    )
    with pytest.raises(Violation, match=r"gets a warning.*reference missing"):
        check_app(app)


def test_the_oracle_agrees_with_plain_flower() -> None:
    checks = check_theme("anything", 6, compresses=False)
    assert checks["mean within Flower's rounding"]
    assert not checks.keys() & _INEXACT
