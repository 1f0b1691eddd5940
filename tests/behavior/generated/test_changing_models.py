"""Own models and changing layouts: on each front end, with faults."""

import tempfile
from pathlib import Path

import pytest
from hypothesis import HealthCheck, Phase, given, settings
from hypothesis import strategies as st

from tests.generated.changing_models import (
    FRONT_ENDS,
    NUM_CLIENTS,
    Round,
    check_federation,
)

OTHERS = st.integers(1, NUM_CLIENTS - 1)  # client 0 always replies
MISHAPS = st.tuples(
    st.sampled_from(["lost reply", "lost request", "restart"]),
    OTHERS,
    st.sampled_from(["both", "evaluate", "train"]),
)
ROUNDS = st.builds(
    Round,
    st.sampled_from(["none", "none", "reverse", "drop", "add", "reshape"]),
    st.sampled_from(["none", "none", "head", "all", "first", "submodel"]),
    st.lists(OTHERS, max_size=2),
    st.lists(MISHAPS, max_size=2),
)


@pytest.mark.parametrize("front_end", FRONT_ENDS)
def test_each_client_receives_its_model_at_a_fraction_of_its_size(front_end):
    @settings(
        max_examples=3,
        deadline=None,
        database=None,
        derandomize=True,
        suppress_health_check=list(HealthCheck),
        phases=[Phase.generate],  # a federation is too slow to shrink
    )
    @given(st.lists(ROUNDS, min_size=3, max_size=6))
    def check(rounds):
        with tempfile.TemporaryDirectory() as folder:
            check_federation(front_end, rounds, Path(folder))

    check()


LOST_REPLIES = [("lost reply", 1, "both")]
REGRESSIONS = {
    "own model": [
        Round(own="all"),
        Round(own="all", mishaps=LOST_REPLIES),
        Round(own="all"),
    ],
    "new layout": [Round(), Round("add", mishaps=LOST_REPLIES), Round("drop")],
}


@pytest.mark.parametrize("front_end", FRONT_ENDS)
@pytest.mark.parametrize("case", REGRESSIONS)
def test_a_lost_reply_costs_no_further_exchange(front_end, case, tmp_path):
    check_federation(front_end, REGRESSIONS[case], tmp_path)
