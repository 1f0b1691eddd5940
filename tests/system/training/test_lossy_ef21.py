"""EF21 without Flower, under lost messages, client crashes and lost state."""

import os
from dataclasses import replace
from functools import cache

import pytest
import torch

from fl_lowrank.feedback import EF21
from simulations.data.dataset import DATA_VARIABLE
from simulations.papers.convex.quadratics import heterogeneous_quadratics
from simulations.papers.lossy.cases import (
    COMMIT_RULES,
    COMPRESSOR,
    SCENARIOS,
    SETTINGS,
    LossyProblem,
    mushrooms,
    run,
)
from simulations.papers.lossy.descent import Descent, descend
from simulations.papers.lossy.ends import CommitRule
from simulations.papers.lossy.main import FAR, main
from simulations.papers.lossy.settling import CommitOnAck

LOST_REPLIES = "20% of replies lost"
needs_data = pytest.mark.skipif(
    not os.environ.get(DATA_VARIABLE), reason=f"{DATA_VARIABLE} names no data folder"
)

setting = cache(lambda name: SETTINGS[name]())


@cache
def descent(
    name: str, scenario: str, rule: str, num_rounds: int | None = None
) -> Descent:
    return run(setting(name), scenario, rule, num_rounds)


@pytest.mark.parametrize("scenario", SCENARIOS)
def test_the_protocol_reaches_the_minimum_of_quadratics(scenario: str) -> None:
    """With step size 1/L, this takes 388 to 567 rounds."""
    found = descent("quadratics", scenario, "protocol")
    assert found.norms[0] > 0.5
    assert found.norms[-1] <= 1e-10


@pytest.mark.parametrize("scenario", SCENARIOS)
def test_commit_on_send_converges_only_while_the_state_stays_consistent(
    scenario: str,
) -> None:
    """With consistent state it equals the protocol; otherwise the descent stalls."""
    if SCENARIOS[scenario].parts:
        found = descent("quadratics", scenario, "commit on send", 800)
        assert found.num_rounds == 800
        assert found.floor > 100 * FAR
    else:
        found = descent("quadratics", scenario, "commit on send")
        assert found.norms == descent("quadratics", scenario, "protocol").norms


def test_saving_after_the_reply_prevents_convergence_under_crashes() -> None:
    """Each crash resets the state of all clients, and most rounds have a crash."""
    scenario = "20% killed after the reply"
    found = descent("quadratics", scenario, "protocol, saved late", 600)
    assert found.floor > 100 * FAR


#: Omits late saving with crashes, which is inconsistent until the server notices.
CONSISTENT = [
    (scenario, rule)
    for scenario in SCENARIOS
    for rule in COMMIT_RULES
    if rule != "protocol, saved late" or "killed" not in scenario
]


@pytest.mark.parametrize(("scenario", "rule"), CONSISTENT)
def test_the_servers_sum_matches_the_clients_states(scenario: str, rule: str) -> None:
    """Only commit on send lets faults move the two far apart."""
    short = LossyProblem(
        setting("quadratics").problem, setting("quadratics").step, 50, 25
    )
    commit_rule = COMMIT_RULES[rule](short.problem)
    faults = SCENARIOS[scenario].faults(short)
    descend(
        short.problem, commit_rule, faults, step=short.step, num_rounds=short.num_rounds
    )
    vectors = torch.stack(
        [_committed_state(commit_rule, i) for i in range(commit_rule.num_clients)]
    )
    total = (
        commit_rule.memories.total
        if isinstance(commit_rule, CommitOnAck)
        else commit_rule.total
    )
    difference = float((vectors.sum(dim=0) - total["x"]).norm() / vectors.norm())
    assert int(vectors.any(dim=1).sum()) > commit_rule.num_clients / 3
    if rule == "commit on send" and SCENARIOS[scenario].parts:
        assert difference > 0.01
    else:
        assert difference < 1e-12


def _committed_state(commit_rule: CommitRule, client: int) -> torch.Tensor:
    """Return a client's state as it will be after the server's next request."""
    saved = commit_rule.saved[client]
    if isinstance(commit_rule, CommitOnAck):
        saved = commit_rule.settled(
            saved, commit_rule.memories.open_request(str(client))
        )
    return saved.memory["x"]


@pytest.mark.parametrize(("num_rounds", "code"), [(600, 0), (20, 1)])
def test_the_command_prints_all_scenarios_and_fails_on_a_missed_target(
    num_rounds: int,
    code: int,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    problem = heterogeneous_quadratics(4, 6, condition=2.0)
    small = LossyProblem(
        problem, 0.25 / problem.smoothness, num_rounds, num_rounds // 10
    )
    monkeypatch.setitem(SETTINGS, "quadratics", lambda: small)
    assert main(["--problem", "quadratics"]) == code
    out, err = capsys.readouterr()
    assert all(word in out for scenario in SCENARIOS for word in scenario.split())
    assert ("FAILED" in out) == ("expected outcome" in err) == bool(code)


def test_the_protocol_converges_with_the_step_size_of_the_theorem() -> None:
    """The step size is small, so the test uses fewer, well-conditioned clients."""
    problem = heterogeneous_quadratics(4, 10, condition=2.0)
    step = problem.safe_step(EF21(), COMPRESSOR)
    assert step < 0.1 / problem.smoothness
    small = replace(setting("quadratics-proven-step"), problem=problem, step=step)
    assert run(small, LOST_REPLIES, "protocol").norms[-1] <= 1e-10


@needs_data
def test_only_the_protocol_converges_on_mushrooms_sorted_by_label() -> None:
    """Ten times the command's regularization needs about a tenth of its rounds."""
    problem = mushrooms(l2=0.1)
    small = LossyProblem(problem, 1.0 / problem.smoothness, 600, 60)
    assert run(small, LOST_REPLIES, "protocol").norms[-1] <= 1e-10
    assert run(small, LOST_REPLIES, "commit on send").floor > FAR
