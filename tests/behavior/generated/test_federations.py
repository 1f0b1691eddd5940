"""All properties hold in seeded samples of drawn federations.

``make soak`` draws many more, and test_written_apps.py reaches the rare rules.
"""

from functools import partial

import pytest

from tests.generated.checking import Tally, check_app
from tests.generated.drawing import (
    draw_apps,
    draw_decaying_apps,
    draw_late_apps,
    draw_troubled_apps,
)
from tests.generated.faults import FAULTS, insert_fault
from tests.generated.rules import APPS_OUT_OF_STEP
from tests.generated.sampling import check_sample

FRONT_ENDS = ("Compressed", "CompressedGrid", "legacy", "FedBuff")


def tally_sample(apps, num_apps: int, seed: str) -> Tally:
    tally = Tally()
    check_sample(partial(check_app, tally=tally), apps, num_apps, seed)
    return tally


def test_unrestricted_apps_have_all_properties() -> None:
    assert tally_sample(draw_apps(), 24, "small").checks["true ledger"]


def test_apps_with_weight_decay_have_all_properties() -> None:
    tally = tally_sample(draw_decaying_apps(), 12, "decay")
    assert any(counts["decay factor"] for counts in tally.checks.values())


@pytest.mark.parametrize("front_end", FRONT_ENDS)
def test_lossless_runs_equal_plain_flower(front_end: str) -> None:
    apps = draw_apps(front_end=front_end, uplink="identity()", downlink=None)
    assert tally_sample(apps, 6, front_end).checks["lossless is plain"]


@pytest.mark.parametrize("memory", ["sum", "per-node"])
@pytest.mark.parametrize("feedback", ["ef21", "diana(rate=0.5)"])
def test_the_server_estimates_the_mean(feedback: str, memory: str) -> None:
    settings = {"front_end": "Compressed", "strategy": "FedAvg", "num_rounds": 5}
    apps = draw_apps(feedback=feedback, memory=memory, **settings)
    assert tally_sample(apps, 3, f"{feedback}/{memory}").checks["one mean"]["estimate"]


@pytest.mark.parametrize("name", APPS_OUT_OF_STEP)
def test_clients_that_are_out_of_step_have_all_properties(name: str) -> None:
    assert tally_sample(APPS_OUT_OF_STEP[name], 1, name).checks["every client"]


def test_late_clients_have_all_properties() -> None:
    assert tally_sample(draw_late_apps(), 4, "late").checks["late clients catch up"]


def test_apps_recover_from_their_own_troubles() -> None:
    assert tally_sample(draw_troubled_apps(), 2, "troubles").checks["recovery"]


def test_the_inserted_faults_still_fit_the_code() -> None:
    for fault in FAULTS:
        assert fault["new"] in insert_fault(fault)
