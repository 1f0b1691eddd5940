"""Short apps train as well as with plain Flower, and the score notices harm."""

import math
from dataclasses import replace

import pytest
from torch import nn

from tests.trained.apps import APPS
from tests.trained.scoring import MAX_EXCESS, Score, score_app
from tests.trained.tasks import TASKS, Task, create_raw


@pytest.mark.parametrize("task", ["embedding sampled", "raw late"])
def test_each_client_has_the_loss_of_plain_flower(task: str) -> None:
    score = score_app(APPS[f"{task} untrained message default"])
    assert score.is_good, str(score)
    assert score.total > 2


@pytest.mark.parametrize("feedback", ["plain", "ef21"])
def test_uneven_weights_are_found_without_a_residual(feedback: str) -> None:
    score = score_app(APPS["raw everyone untrained message default"], feedback=feedback)
    assert score.is_good, str(score)


@pytest.mark.parametrize("seed", [0, 1])
def test_weights_that_become_uneven_are_found(monkeypatch, seed: int) -> None:
    """The first messages hold ordinary weights, so only a delta can show the scales."""

    def create_task() -> Task:
        task = create_raw()
        nn.init.normal_(task.module.weight, std=0.01)
        return task

    monkeypatch.setitem(TASKS, "random", create_task)
    app = replace(APPS["raw sampled untrained message default"], task="random")
    score = score_app(app, seed)
    assert score.is_good, str(score)


@pytest.mark.parametrize("link", ["uplink", "downlink"])
def test_a_link_that_sends_too_little_is_noticed(link: str) -> None:
    settings = {"uplink": "identity()", "downlink": None, link: "topk(k=1)"}
    score = score_app(APPS["classifier everyone untrained message default"], **settings)
    assert score.excess > MAX_EXCESS
    assert not score.failure


@pytest.mark.parametrize(
    ("change", "aspects"),
    [
        ({"excess": 0.04, "total": 9.6}, []),
        ({"excess": 0.06, "total": 20.0}, ["quality"]),
        ({"excess": math.nan}, ["quality"]),
        ({"failure": "1 failed replies"}, ["quality"]),
        ({"excess": -0.1, "total": 9.0}, ["bytes"]),
    ],
)
def test_a_comparison_names_what_got_worse(change: dict, aspects: list[str]) -> None:
    old = Score(excess=0.0, total=10.0)
    assert replace(old, **change).list_regressions(old) == aspects
