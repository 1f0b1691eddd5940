"""The apps: tasks crossed with forms of federation, APIs and presets."""

import random
from dataclasses import dataclass
from itertools import product

from tests.trained.methods import Deltas, Personal, Scaffold, Shared, Submodels

#: In so many last rounds, clients score each model that they receive.
SCORED_ROUNDS = 3


@dataclass(frozen=True)
class Form:
    """Who takes part in which round, and how the server aggregates.

    Attributes
    ----------
    num_sampled : int
        The number of clients that train in a round.
    num_late : int
        The number of clients that take part only in the scored rounds.
    num_evaluations : int
        The number of last rounds that end with an evaluation on the clients.
    """

    method: type[Shared] = Shared
    strategy: str = "FedAvg"
    num_clients: int = 4
    num_sampled: int = 4
    num_late: int = 0
    num_rounds: int = 12
    num_evaluations: int = 1

    def is_scored(self, round_: int) -> bool:
        return round_ > self.num_rounds - SCORED_ROUNDS

    def select_clients(self, purpose: str, round_: int, seed: int) -> list[int]:
        count = self.num_clients - (0 if self.is_scored(round_) else self.num_late)
        if purpose == "evaluate":
            is_due = round_ > self.num_rounds - self.num_evaluations
            return list(range(count)) if is_due else []
        rng = random.Random(f"{seed}/{round_}")
        return sorted(rng.sample(range(count), min(count, self.num_sampled)))


FORMS = {
    "everyone": Form(),
    "weights": Form(num_rounds=20),
    "long": Form(num_rounds=30),
    "deltas": Form(Deltas, num_rounds=20),
    "monitored": Form(num_evaluations=12),
    "sampled": Form(num_clients=6, num_sampled=2),
    "late": Form(num_late=1),
    "personal": Form(Personal),
    "evaluation": Form(num_sampled=0, num_rounds=2, num_evaluations=2),
    "momentum": Form(strategy="FedAvgM"),
    "submodels": Form(Submodels),
    "scaffold": Form(Scaffold),
    "scaffold sampled": Form(Scaffold, num_clients=20, num_sampled=2, num_rounds=50),
}


@dataclass(frozen=True)
class App:
    """One app, whose name consists of these words."""

    task: str
    form: str
    start: str
    api: str = "message"
    preset: str = "default"

    def __str__(self) -> str:
        return " ".join(vars(self).values())


def _cross(*choices: str) -> list[App]:
    """Return all combinations; each argument lists the values of a field of `App`."""
    return [App(*words) for words in product(*(text.split(", ") for text in choices))]


_ROBUST = "classifier, batchnorm, recurrent, backbone, embedding"
_SENSITIVE = "scaler, raw, autoencoder"
_ALL = f"{_ROBUST}, {_SENSITIVE}"
_APPS = [
    *_cross(_ALL, "everyone, sampled, late, personal", "untrained"),
    *_cross(_ALL, "evaluation", "pretrained"),
    *_cross(_SENSITIVE, "everyone, sampled, late, personal", "pretrained"),
    *_cross("classifier, batchnorm, embedding", "sampled, personal", "pretrained"),
    *_cross("codebook", "long", "untrained"),
    *_cross("fedsgd", "weights, deltas", "untrained", "message, legacy"),
    *_cross("skewed", "monitored, momentum, submodels", "untrained"),
    *_cross("autoencoder", "monitored, momentum, submodels", "pretrained"),
    *_cross("skewed", "scaffold, scaffold sampled, submodels", "untrained", "legacy"),
    *_cross("batchnorm, scaler", "sampled, late, personal", "untrained", "legacy"),
    *_cross("autoencoder", "monitored, personal, evaluation", "pretrained", "legacy"),
    *_cross(
        "classifier, embedding, scaler",
        "everyone, sampled, personal",
        "untrained",
        "message",
        "compact",
    ),
]
APPS = {str(app): app for app in _APPS}
