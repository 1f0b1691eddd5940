"""Every mean is right in seeded samples of secure federations."""

from collections import Counter

import pytest

from tests.generated.properties.compare import Violation
from tests.generated.secure.app import THEMES, Array, Mishap, Round, SecureApp, draw_app
from tests.generated.secure.oracle import check_app, check_rounds
from tests.generated.secure.running import Federation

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


@pytest.fixture(scope="module")
def resumed() -> Federation:
    """Run an ordinary app whose clients evaluate, with a resume after round 1."""
    arrays = Array("weights", (6000,)), Array("from zeros", (1, 5000))
    app = SecureApp(
        arrays, examples=(100, 20, 333), resume_after=1, evaluates=True, seed=484
    )
    federation = Federation(app)
    federation.run()
    return federation


def test_a_resume_keeps_all_means_and_clients(resumed: Federation) -> None:
    assert "mean within a window's error" in set(check_rounds(resumed))


@pytest.mark.xfail(strict=True, raises=AssertionError, reason="a reference is missing")
def test_an_ordinary_resume_does_not_warn(resumed: Federation) -> None:
    assert not resumed.warnings


def test_a_sum_after_a_late_dropout_is_checked_for_noise() -> None:
    mishap = Mishap(kind="second request", round=2, client=0)
    app = SecureApp(rounds=(Round(), Round(step=0.2)), mishaps=(mishap,))
    assert check_app(app)["sum used after a late dropout"]


def test_a_warning_excuses_only_the_arrays_that_it_names() -> None:
    federation = Federation(SecureApp((Array(), Array()), rounds=(Round(),)))
    federation.run()
    (round_,) = federation.rounds
    round_.mean[1] = round_.mean[1] + 1.0
    round_.warnings = ["the secure sum of the arrays '0', '10' contains an error"]
    with pytest.raises(Violation, match="array 1"):
        list(check_rounds(federation))
    round_.warnings = ["the secure sum of the arrays '0', '1' contains an error"]
    assert "inexact mean with a warning" in set(check_rounds(federation))


def test_the_oracle_agrees_with_plain_flower() -> None:
    checks = check_theme("anything", 6, compresses=False)
    assert checks["mean within Flower's rounding"]
    assert not checks.keys() & _INEXACT
