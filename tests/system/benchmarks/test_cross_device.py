"""The tasks with rare clients and with fragments."""

from dataclasses import replace
from functools import partial

import pytest

from benchmarks import accuracy, fragments
from benchmarks.tasks.fleet_tasks import TASKS
from simulations.data.plays import text_dataset

needs_plays = pytest.mark.skipif(
    text_dataset() != "shakespeare", reason="needs Tiny Shakespeare"
)
SHORT = replace(
    TASKS["sites_in_turn"],
    num_clients=3,
    num_rounds=4,
    local_steps=1,
    evaluated_rounds=1,
)


@needs_plays
def test_sites_take_turns():
    calls = accuracy.run_task(SHORT, 0, None).calls
    clients = [call.client for call in calls]
    assert sorted(clients[:3]) == [0, 1, 2]
    assert clients[3] == clients[0]


@needs_plays
def test_sending_the_whole_model_does_not_change_what_fragments_train():
    runs = (partial(fragments.run_streaming, sends_all=x) for x in (False, True))
    part, whole = (accuracy.run_task(replace(SHORT, run=run), 0, None) for run in runs)
    assert part.accuracy == whole.accuracy
    assert part.bytes_down < whole.bytes_down
