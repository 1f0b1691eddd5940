"""Late clients and clients with their own models are as precise as the others."""

from dataclasses import replace

import pytest

from tests.generated.app import App, ArraySpec, Mishap
from tests.generated.checking import Tally, check_app
from tests.generated.process import observe_app
from tests.generated.properties import every_client

APP = App((ArraySpec((72, 64)),), downlink="waterfill(nmse=0.02)", num_clients=3)
APPS = {
    "late first model": replace(APP, downlink="topk(fraction=0.3)", absent=(1, 2)),
    "catching up": replace(APP, absent=(2, 3, 4, 5), num_rounds=8),
    "own model": replace(APP, strategy="custom", own_models="all", num_rounds=4),
}


@pytest.mark.parametrize("label", APPS)
def test_no_client_keeps_an_error(label: str) -> None:
    tally = Tally()
    check_app(APPS[label], tally)
    assert tally.checks["every client"][label]


@pytest.mark.parametrize(("holders", "num_rounds"), [("odd", 2), ("all", 1)])
def test_a_client_is_not_sent_its_initial_arrays(holders: str, num_rounds: int) -> None:
    app = replace(APP, downlink=True, initial_arrays=holders, num_rounds=num_rounds)
    first = next(call for call in observe_app(app).calls if call.client == 1)
    assert list(every_client.check_initial_arrays(app, first))


@pytest.mark.parametrize("replays", [False, True])
@pytest.mark.parametrize(
    "late", [{"absent": tuple(range(1, 10))}, {"mishaps": (Mishap("restart", 10, 2),)}]
)
def test_initial_arrays_do_not_make_a_late_first_model_coarse(late, replays) -> None:
    """The links from the initial model are gone, and momentum hides the jump."""
    app = App(
        (ArraySpec((72, 64)),),
        strategy="FedAvgM",
        downlink="topk(fraction=0.3)",
        replays=replays,
        initial_arrays="all",
        num_clients=3,
        num_rounds=10,
        **late,
    )
    (call,) = (c for c in observe_app(app).calls if (c.round, c.client) == (10, 2))
    error = call.restored[0] - call.sent[0]
    assert (error**2).sum() <= 0.0005 * (call.sent[0] ** 2).sum()
