"""With replays, clients share references if own encodings would delay a round."""

import logging
import math
import re

import numpy as np
import pytest
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.defaults import PRESETS, Preset
from fl_lowrank.strategies import Compressed
from fl_lowrank.tools.testing import LoopbackGrid
from tests.support.downlink_runs import check_references, downlink_of
from tests.support.small_runs import app_of, record_of, train

START = np.random.default_rng(0).normal(size=20_000).astype("f4")
COHORT, NUM_CLIENTS, STEP = 5, 15, 0.01
AT_LIMIT = COHORT * START.nbytes


@pytest.fixture
def set_limit(monkeypatch):
    def replace_preset(limit):
        old = PRESETS["default"]
        protections = old.protections._replace(max_encoded_bytes=limit)
        monkeypatch.setitem(PRESETS, "default", Preset(*old, **protections._asdict()))

    return replace_preset


class Federation:
    """Records the error of each received model, and the encodings of each round."""

    def __init__(self):
        self.grid = LoopbackGrid(app_of(self.step), NUM_CLIENTS, raise_errors=True)
        self.rng = np.random.default_rng(1)
        self.model = START
        self.errors, self.encodings = [], []

    def step(self, arrays, _):
        self.errors.append(np.std(arrays["w"] - self.model))
        return {"w": arrays["w"] + STEP * self.rng.standard_normal(START.shape, "f4")}

    def run(self, num_rounds, cohort=COHORT, *, replays=True, **settings):
        inner = FedAvg(0.01, fraction_evaluate=0.0, min_train_nodes=cohort)
        strategy = Compressed(
            inner, seed=0, feedback="ef(ahead=0)", replays=replays, **settings
        )

        def end_round(round_, arrays):
            self.model = arrays["w"].numpy()
            deliveries = downlink_of(strategy).deliveries.values()
            self.encodings.append(sum(len(x.bases) for x in deliveries))

        options = {"num_rounds": num_rounds, "evaluate_fn": end_round}
        train(strategy, grid=self.grid, arrays=record_of(w=START), **options)
        assert strategy.ledger.round(num_rounds)["num_replies"] == cohort
        return strategy


def test_the_limit_counts_only_the_recipients(set_limit):
    set_limit(AT_LIMIT)
    federation = Federation()
    federation.run(4)
    assert max(federation.encodings) > 2  # a shared delta and a first message


@pytest.mark.parametrize(
    ("preset", "limit"), [("default", 64e6), ("precise", 64e6), ("compact", math.inf)]
)
def test_the_preset_sets_the_limit(preset, limit):
    assert downlink_of(Federation().run(1, preset=preset)).max_encoded_bytes == limit


def test_clients_share_references_only_above_the_limit(set_limit):
    own, shared = Federation(), Federation()
    set_limit(AT_LIMIT)
    own.run(12)
    set_limit(AT_LIMIT - 1)
    shared.run(12)
    assert max(own.encodings) == COHORT
    assert max(shared.encodings) <= 2
    assert np.median(shared.errors[-20:]) < STEP


@pytest.mark.parametrize("cohorts", [(5, 6), (6, 5)], ids=str)
def test_models_stay_right_if_the_audience_crosses_the_limit(
    cohorts, set_limit, tmp_path
):
    """Below the limit, the checkpoint has own references, as one of release 0.15."""
    set_limit(AT_LIMIT)
    federation, path = Federation(), tmp_path / "run"
    federation.run(10, cohorts[0], checkpoint=path)
    federation.errors.clear()
    strategy = federation.run(16, cohorts[1], resume=path)
    check_references(federation.grid, strategy)
    assert max(federation.errors) < STEP


@pytest.mark.parametrize(("limit", "count"), [(AT_LIMIT, 0), (AT_LIMIT - 1, 1)])
def test_without_replays_the_log_names_the_time_of_the_encodings(
    limit, count, set_limit, caplog
):
    set_limit(limit)
    federation = Federation()
    with caplog.at_level(logging.INFO, "flwr"):
        strategy = federation.run(12, replays=False)
    assert not downlink_of(strategy).replays
    assert max(federation.encodings) == COHORT
    hints = re.findall(r"[45] encodings of one model took [\d.]+ seconds", caplog.text)
    assert len(hints) == count
