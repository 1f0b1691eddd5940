"""Byte limits hold in seeded samples of generated federations."""

from functools import partial

import pytest

from tests.generated.app import App, ArraySpec, Limit, Mishap
from tests.generated.checking import Tally, check_app
from tests.generated.limited_apps import FRONT_ENDS, draw_limited_apps
from tests.generated.sampling import check_sample


@pytest.mark.parametrize("front_end", FRONT_ENDS)
def test_no_round_exceeds_a_limit(front_end: str) -> None:
    tally = Tally()
    apps = draw_limited_apps(front_end)
    check_sample(partial(check_app, tally=tally), apps, 4, f"limits/{front_end}")
    assert tally.checks["limits"].keys() >= {"upload filled", "download filled"}


def test_an_update_that_is_lost_counts_for_the_limit() -> None:
    """FedBuff would sample the client again for the same version."""
    app = App(
        arrays=(ArraySpec((24, 20, 3, 3)),),
        front_end="FedBuff",
        downlink="auto",
        num_clients=3,
        num_rounds=9,
        mishaps=(
            Mishap("late model", 1, 1),
            Mishap("late model", 2, 1),
            Mishap("lost request", 3, 1),
            Mishap("lost reply", 1, 0),
            Mishap("crash", 2, 0),
        ),
        is_deployed=True,
        limits=(Limit(0, up=900),),
    )
    tally = Tally()
    check_app(app, tally)
    assert tally.checks["limits"]["upload filled"]
