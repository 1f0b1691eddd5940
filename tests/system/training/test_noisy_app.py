"""An app whose loss varies between seeds trains as well as with plain Flower."""

from statistics import fmean

from tests.trained.apps import APPS
from tests.trained.scoring import MAX_EXCESS, score_app

#: The loss of this app varies too much between seeds and processors for a single run.
NOISY = "skewed scaffold sampled untrained legacy default"


def test_a_noisy_app_has_the_loss_of_plain_flower_on_average() -> None:
    scores = [score_app(APPS[NOISY], seed) for seed in range(100, 105)]
    lines = "\n".join(map(str, scores))
    assert fmean(score.excess for score in scores) <= MAX_EXCESS, lines
    assert all(score.total > 2 and not score.failure for score in scores), lines
