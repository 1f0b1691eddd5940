"""A sample with every task and form of the apps trains as well as with plain Flower."""

from statistics import fmean

import pytest

from tests.trained.apps import APPS
from tests.trained.scoring import MAX_EXCESS, score_app

NAMES = [
    "autoencoder evaluation pretrained legacy default",
    "autoencoder momentum pretrained message default",
    "autoencoder monitored pretrained message default",
    "autoencoder personal pretrained message default",
    "autoencoder sampled untrained message default",
    "autoencoder submodels pretrained message default",
    "backbone late untrained message default",
    "batchnorm sampled untrained legacy default",
    "classifier everyone untrained message compact",
    "codebook long untrained message default",
    "embedding sampled untrained message default",
    "fedsgd deltas untrained legacy default",
    "fedsgd weights untrained message default",
    "raw everyone untrained message default",
    "raw late untrained message default",
    "raw sampled untrained message default",
    "recurrent sampled untrained message default",
    "scaler personal untrained legacy default",
]
#: The loss of this app varies too much between seeds and processors for a single run.
NOISY = "skewed scaffold sampled untrained legacy default"


@pytest.mark.parametrize("name", NAMES)
def test_each_client_has_the_loss_of_plain_flower(name: str) -> None:
    score = score_app(APPS[name])
    assert score.is_good, str(score)
    assert score.total > 2 or APPS[name].form == "evaluation"


def test_a_noisy_app_has_the_loss_of_plain_flower_on_average() -> None:
    scores = [score_app(APPS[NOISY], seed) for seed in range(100, 105)]
    lines = "\n".join(map(str, scores))
    assert fmean(score.excess for score in scores) <= MAX_EXCESS, lines
    assert all(score.total > 2 and not score.failure for score in scores), lines


def test_the_sample_has_every_word() -> None:
    assert set(" ".join([*NAMES, NOISY]).split()) == set(" ".join(APPS).split())
