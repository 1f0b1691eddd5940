"""Fleets with exclusions, changed limits, a small store and lost registrations.

No limit is exceeded outside the exemptions, no noise is weakened, and the run ends.
"""

from dataclasses import dataclass, replace

import pytest
from hypothesis import strategies as st

from fl_lowrank.downlink.store import MAX_BYTES_VARIABLE
from fl_lowrank.errors import ProtocolError
from fl_lowrank.limits import DOWNLOAD_KEY, UPLOAD_KEY
from fl_lowrank.tools.testing import LOST, Fault, Faults
from tests.generated.sampling import check_sample
from tests.support.limited_fleet import (
    FRONT_ENDS,
    Fleet,
    draw_model,
    list_noise_multipliers,
    make_private,
)

NUM_ROUNDS, RESTART_ROUND = 8, 3
MODEL_BYTES = 43_656
#: The errors with which the manual says that such a run may end.
ENDINGS = "no node can take part", "has no clients", "noise is calibrated"

# The running statistics take 2.4 kB, so the lowest limit excludes its node.
_LIMITS = st.sampled_from([3500, 1000, 6000])
_CONFIGS = st.fixed_dictionaries(
    {}, optional={DOWNLOAD_KEY: _LIMITS, UPLOAD_KEY: _LIMITS}
)


@dataclass
class Plan:
    """A fleet; ``change`` and ``loses_registration`` concern its last site."""

    configs: list[dict]
    change: dict
    loses_registration: bool
    store_models: int
    is_private: bool
    evaluates: bool


_PLANS = st.builds(
    Plan,
    st.lists(_CONFIGS, min_size=4, max_size=5),
    _CONFIGS,
    st.booleans(),
    st.sampled_from([2, 100, 4]),
    st.booleans(),
    st.booleans(),
)


class FirstRequestLost(Faults):
    def __init__(self, node):
        self.node, self.exchange = node, None

    def at(self, exchange, node, attempt):
        if node == self.node and self.exchange in (None, exchange):
            self.exchange = exchange
            return Fault(request=LOST)
        return Fault()


def run_fleet(plan: Plan, front_end: str) -> Fleet:
    count = len(plan.configs)
    faults = FirstRequestLost(count - 1) if plan.loses_registration else None
    fleet = Fleet(count=count, model=draw_model(0, 300), faults=faults)
    fleet.configs = plan.configs
    if plan.change:
        fleet.on_round = lambda r: r == RESTART_ROUND and fleet.restart(-1, plan.change)
    if plan.is_private:
        make_private(fleet, front_end, count)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(MAX_BYTES_VARIABLE, str(plan.store_models * MODEL_BYTES))
        try:
            fleet.run(NUM_ROUNDS, front_end, evaluates=plan.evaluates)
        except ProtocolError as error:
            if not any(ending in str(error) for ending in ENDINGS):
                raise
    return fleet


def check_site(plan: Plan, fleet: Fleet, site: int) -> None:
    is_last = site == len(plan.configs) - 1
    before = plan.configs[site]
    after = before | plan.change if is_last else before
    for direction, key in ("up", UPLOAD_KEY), ("down", DOWNLOAD_KEY):
        excesses = [
            round_
            for round_, size in fleet.sizes[direction, site]
            if size > (after if round_ > RESTART_ROUND + 1 else before).get(key, size)
            and (round_ != RESTART_ROUND + 1 or size > after.get(key, size))
        ]
        allowed = 0
        if direction == "down":
            allowed = 1 + (plan.store_models < 100)  # the first, and one for the server
            # The message that shows a new limit, and the model for the lost state.
            allowed += is_last * (3 * bool(plan.change) + plan.loses_registration)
        assert len(excesses) <= allowed, (site, direction, fleet.sizes[direction, site])


@pytest.mark.parametrize("front_end", FRONT_ENDS)
def test_limits_and_noise_hold_and_the_run_ends(front_end: str) -> None:
    def check(plan: Plan) -> None:
        if front_end == "FedBuff":  # no wrapper runs its loop
            plan = replace(plan, is_private=False)
        fleet = run_fleet(plan, front_end)
        for site in range(len(plan.configs)):
            check_site(plan, fleet, site)
        if plan.is_private and not plan.loses_registration:
            assert min(list_noise_multipliers(fleet), default=1.0) > 0.9

    check_sample(check, _PLANS, 2, f"fleets/{front_end}")
