"""Replies of other shapes than the model leave both directions compressed."""

import numpy as np
import pytest
import torch
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.errors import WireError
from fl_lowrank.flower.model import Model
from fl_lowrank.flower.slices import cut_model, find_slices
from fl_lowrank.strategies import Compressed
from fl_lowrank.wire.payloads import TensorLayout
from tests.support import legacy_runs as legacy
from tests.support.small_runs import app_of, record_of, train

START, CHANGE = np.random.default_rng(0).normal(size=(2, 200, 150)).astype("f")
TARGET = START + 0.3 * CHANGE
WIDTHS = 60, 100, 140
NUM_ROUNDS = 6


def descend(w):
    return w + 0.2 * (TARGET - w)


def average_slices(model, slices, *, are_deltas=False):
    total, count = np.zeros((2, *model.shape), "f")
    for x in slices:
        total[: len(x), : len(x)] += x
        count[: len(x), : len(x)] += 1
    return total / count.clip(1) + model * (are_deltas or count == 0)


def run_messages(reply, merge, **settings):
    class Own(FedAvg):
        model = START

        def aggregate_train(self, server_round, replies):
            arrays = [r.content["arrays"]["w"].numpy() for r in replies]
            self.model = merge(self.model, arrays)
            return record_of(w=self.model), None

    strategy = Compressed(Own(fraction_evaluate=0.0), seed=0, **settings)
    app = app_of(lambda arrays, i: {"w": reply(arrays["w"], WIDTHS[i])})
    train(strategy, app, num_rounds=NUM_ROUNDS, num_nodes=3, arrays=record_of(w=START))
    return strategy


def run_legacy(reply, merge, **settings):
    class Client(legacy.Quadratic):
        def fit(self, parameters, config):
            return [reply(parameters[0], WIDTHS[self.index])], 1, {}

    class Own(legacy.FedAvg):
        model = START

        def aggregate_fit(self, server_round, results, failures):
            arrays = [
                legacy.parameters_to_ndarrays(r.parameters)[0] for _, r in results
            ]
            self.model = merge(self.model, arrays)
            return legacy.ndarrays_to_parameters([self.model]), {}

    initial = legacy.ndarrays_to_parameters([START])
    inner = Own(fraction_evaluate=0.0, initial_parameters=initial)
    strategy = Compressed(inner, seed=0, **settings)
    legacy.train(strategy, legacy.wrapped(Client), NUM_ROUNDS)
    return strategy


#: What a client of some width returns, and how the server merges the replies.
FORMS = {
    "slices": (lambda w, n: descend(w)[:n, :n], average_slices),
    "deltas": (
        lambda w, n: (descend(w) - w)[:n, :n],
        lambda w, replies: average_slices(w, replies, are_deltas=True),
    ),
    "transposed": (lambda w, _: descend(w).T, lambda _, xs: np.mean(xs, 0).T),
}


def measure_error(model, reply, merge):
    """Return the distance to the plain run's model, relative to that run's progress."""
    expected = START
    for _ in range(NUM_ROUNDS):
        expected = merge(expected, [reply(expected, n) for n in WIDTHS])
    return np.linalg.norm(model - expected) / np.linalg.norm(expected - START)


@pytest.mark.parametrize("run", [run_messages, run_legacy])
@pytest.mark.parametrize("form", FORMS)
def test_the_form_of_a_reply_keeps_the_run_compressed(run, form):
    strategy = run(*FORMS[form])
    assert measure_error(strategy.model, *FORMS[form]) < 0.1
    assert strategy.ledger.compute_ratio("down") > 5
    if form != "transposed":
        assert strategy.ledger.compute_ratio("up") > 5
        dense = sum(4 * n**2 for n in WIDTHS)
        assert strategy.ledger.round(2)["bytes_up_dense"] == dense
        assert np.array_equal(strategy.model[140:], START[140:])


def test_slices_have_error_feedback():
    form = lambda w, n: (w + 0.05 * CHANGE)[:n, :n], average_slices
    settings = {"uplink": "topk(fraction=0.3)", "downlink": None}
    with_residual, without = (
        measure_error(run_legacy(*form, feedback=name, **settings).model, *form)
        for name in ("ef", "plain")
    )
    assert with_residual < without / 2


def test_an_unrelated_smaller_array_is_no_slice():
    received = Model({"": record_of(w=START)})
    assert not find_slices(received, Model({"": record_of(w=CHANGE[:50])}))


@pytest.mark.parametrize(
    ("name", "shape"), [("w", (201, 1)), ("w", (0, 1)), ("w", (5,)), ("v", (1, 1))]
)
def test_a_slice_outside_the_model_is_rejected(name, shape):
    slices = {name: TensorLayout(shape, torch.float32)}
    with pytest.raises(WireError, match="expected a slice"):
        cut_model(Model({"": record_of(w=START)}), slices)
