"""The problems, the fault scenarios and the commit rules that are compared."""

from collections.abc import Callable
from dataclasses import dataclass

import torch

import fl_lowrank as fll
from fl_lowrank.feedback import EF21
from fl_lowrank.tools.testing import Fault, Faults, RandomFaults, ScriptedFaults

from ...data import load_dataset
from ..convex.quadratics import Problem, heterogeneous_quadratics, logistic_regression
from .commit_on_send import CommitOnSend
from .descent import Descent, descend
from .ends import CommitRule
from .settling import CommitOnAck

NUM_CLIENTS = 20
COMPRESSOR = fll.TopK(fraction=0.1)
#: Fraction of the requests, replies or clients that a fault affects.
RATE = 0.2
_SEED = 1


@dataclass(frozen=True)
class LossyProblem:
    """A problem and how it is minimized.

    Attributes
    ----------
    problem : Problem
        The function to minimize.
    step : float
        The step size.
    num_rounds : int
        Rounds within which the minimum must be reached.
    loses_at : int
        Round in which client 0 loses its state, in the scenario with state loss.
    """

    problem: Problem
    step: float
    num_rounds: int
    loses_at: int


@dataclass(frozen=True)
class FaultScenario:
    """A fault scenario.

    Attributes
    ----------
    faults : Callable[[LossyProblem], Faults]
        Builds the fault injector for a problem.
    parts : bool
        Whether the faults make client and server state diverge under commit on send. A
        lost request does not, because the client has then sent nothing.
    """

    faults: Callable[[LossyProblem], Faults]
    parts: bool = True


def _one_lost_memory(setting: LossyProblem) -> Faults:
    return ScriptedFaults({(setting.loses_at, 0): Fault(lose_memory=True)})


SCENARIOS = {
    "no faults": FaultScenario(lambda _: Faults(), parts=False),
    "20% of requests lost": FaultScenario(
        lambda _: RandomFaults(_SEED, lose_request=RATE), parts=False
    ),
    "20% of replies lost": FaultScenario(
        lambda _: RandomFaults(_SEED, lose_reply=RATE)
    ),
    "20% killed after the reply": FaultScenario(
        lambda _: RandomFaults(_SEED, crash_after_reply=RATE)
    ),
    "one client loses its state": FaultScenario(_one_lost_memory),
}


def _settling(problem: Problem, *, save_first: bool = True) -> CommitRule:
    n, d = problem.num_clients, problem.dimension
    return CommitOnAck(EF21(), COMPRESSOR, n, d, save_first=save_first)


#: Rules by which client and server commit changes to the error-feedback state.
COMMIT_RULES: dict[str, Callable[[Problem], CommitRule]] = {
    "protocol": _settling,
    "protocol, saved late": lambda p: _settling(p, save_first=False),
    "commit on send": lambda p: CommitOnSend(
        EF21(), COMPRESSOR, p.num_clients, p.dimension
    ),
}


def quadratics(dimension: int = 50) -> Problem:
    """Return heterogeneous quadratics, each of condition number 100."""
    return heterogeneous_quadratics(NUM_CLIENTS, dimension)


def mushrooms(l2: float = 0.01) -> Problem:
    """Return L2-regularized logistic regression on all 8124 mushrooms, sorted by label.

    Raises
    ------
    SimulationError
        If the dataset is missing.
    """
    data = load_dataset("mushrooms")
    features = torch.cat((data.train_x, data.test_x))
    labels = torch.cat((data.train_y, data.test_y))
    return logistic_regression(features, labels, NUM_CLIENTS, l2=l2)


def _at_one_over_l(problem: Problem, num_rounds: int) -> LossyProblem:
    return LossyProblem(problem, 1.0 / problem.smoothness, num_rounds, num_rounds // 10)


def _proven() -> LossyProblem:
    problem = quadratics()
    return LossyProblem(problem, problem.safe_step(EF21(), COMPRESSOR), 5000, 1000)


#: The problems with step size 1/L, and one with the step size of EF21's convergence
#: theorem, which assumes full participation.
SETTINGS: dict[str, Callable[[], LossyProblem]] = {
    "quadratics": lambda: _at_one_over_l(quadratics(), 2000),
    "quadratics-proven-step": _proven,
    "mushrooms": lambda: _at_one_over_l(mushrooms(), 5000),
}


def run(
    setting: LossyProblem, fate: str, commit_rule: str, num_rounds: int | None = None
) -> Descent:
    """Run gradient descent in which half of the clients participate in each round.

    The target is a gradient norm of at most 1e-10.
    """
    return descend(
        setting.problem,
        COMMIT_RULES[commit_rule](setting.problem),
        SCENARIOS[fate].faults(setting),
        step=setting.step,
        num_rounds=setting.num_rounds if num_rounds is None else num_rounds,
    )
