"""EF21 with full gradients, under message loss, client crashes and state loss.

There is no Flower and no local training, and values are float64, so only the
error-feedback state matters. Gradient descent reaches any precision if the clients'
state and the server's stay consistent, and stalls if they diverge.

``fl-lowrank simulate lossy`` runs every problem with every fault scenario.
"""

from .cases import COMMIT_RULES, SCENARIOS, SETTINGS, FaultScenario, LossyProblem, run
from .commit_on_send import CommitOnSend
from .descent import Descent, descend
from .ends import CommitRule
from .settling import CommitOnAck

__all__ = [
    "COMMIT_RULES",
    "SCENARIOS",
    "SETTINGS",
    "CommitOnAck",
    "CommitOnSend",
    "CommitRule",
    "Descent",
    "FaultScenario",
    "LossyProblem",
    "descend",
    "run",
]
