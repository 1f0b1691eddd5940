"""Mixtures of random faults for the loopback grid."""

from dataclasses import replace

from fl_lowrank.tools.testing import (
    RandomFaults,
)

#: Random faults in which no client loses its state.
NETWORK_FAULTS = RandomFaults(
    seed=0,
    lose_request=0.1,
    lose_reply=0.1,
    duplicate_request=0.2,
    duplicate_reply=0.2,
    delay=0.15,
    crash_before_save=0.05,
    offline=0.02,
    damage_reply=0.05,
    begin=2,
)
ALL_FAULTS = replace(NETWORK_FAULTS, crash_after_reply=0.1, lose_memory=0.05)
