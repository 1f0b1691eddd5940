"""The rules by which both ends commit EF21's state, without Flower."""

import fl_lowrank as fll
from fl_lowrank.feedback import EF21
from fl_lowrank.tools.testing import RandomFaults
from simulations.papers.convex.quadratics import heterogeneous_quadratics
from simulations.papers.lossy.commit_on_send import CommitOnSend
from simulations.papers.lossy.descent import descend
from simulations.papers.lossy.settling import CommitOnAck


def test_a_crash_before_saving_equals_a_lost_request() -> None:
    problem = heterogeneous_quadratics(4, 8, condition=5.0)
    found = [
        descend(
            problem,
            commit_rule(EF21(), fll.TopK(k=2), 4, 8),
            faults,
            step=1.0 / problem.smoothness,
            num_rounds=40,
        ).norms
        for commit_rule in (CommitOnAck, CommitOnSend)
        for faults in (
            RandomFaults(3, crash_before_save=1.0),
            RandomFaults(3, lose_request=1.0),
        )
    ]
    assert all(norms == [found[0][0]] * 41 for norms in found)
