"""Rows and columns that no client trains stay unchanged, with every compressor."""

import numpy as np
import pytest
import torch
from flwr.serverapp.strategy import FedAvg

from fl_lowrank import parse
from fl_lowrank.clients import CompressionMod
from fl_lowrank.feedback import named
from fl_lowrank.strategies import Compressed
from tests.support import legacy_runs as legacy
from tests.support.instances import list_examples_beyond
from tests.support.small_runs import app_of, record_of, train

RNG = np.random.default_rng(0)
SHAPES = {"table": (40, 30), "filters": (12, 10, 3, 3), "vector": (1100,)}
START = {name: RNG.standard_normal(shape, "f4") for name, shape in SHAPES.items()}


def select_trained(shape, client):
    """Return a mask: every third row, from the client's own, without some columns."""
    mask = np.zeros(shape, bool)
    mask[client::3] = True
    if mask.ndim > 1:
        mask[:, ::4] = False
    return mask


def step(arrays, client):
    noise = np.random.default_rng(client + 1).standard_normal
    return {
        name: x + 0.05 * noise(x.shape, "f4") * select_trained(x.shape, client)
        for name, x in arrays.items()
    }


def compute_gradient(parameters, *_):
    return {name: torch.ones_like(x) for name, x in parameters.items()}


def run(uplink, feedback="ef", start=START, num_rounds=2):
    strategy = Compressed(
        FedAvg(fraction_evaluate=0.0), uplink, feedback, downlink=None, seed=0
    )
    app = app_of(
        step, [CompressionMod(compute_gradient)], lambda client: 3 + 4 * client
    )
    result = train(
        strategy, app, arrays=record_of(**start), num_nodes=2, num_rounds=num_rounds
    )
    assert all(r["num_replies"] - r["dropped"] == 2 for r in strategy.ledger.rounds())
    return {name: x.numpy() for name, x in result.arrays.items()}, strategy.ledger


def assert_only_trained_entries_differ(model, start=START):
    assert any((model[name] != x).any() for name, x in start.items())
    for name, x in start.items():
        untouched = ~(select_trained(x.shape, 0) | select_trained(x.shape, 1))
        np.testing.assert_array_equal(model[name][untouched], x[untouched], name)


@pytest.mark.parametrize("feedback", ["ef", "plain"])
@pytest.mark.parametrize("uplink", list_examples_beyond([]))
def test_every_compressor_keeps_untouched_lines(uplink, feedback):
    guarantees = map(parse(uplink).guarantee, SHAPES.values())
    if any(map(named(feedback).refusal, guarantees)):
        uplink = f"shrunk(inner={uplink})"  # error feedback needs a contraction
    assert_only_trained_entries_differ(run(uplink, feedback)[0])


def test_the_legacy_api_keeps_untouched_lines():
    class Client(legacy.Quadratic):
        def fit(self, parameters, config):
            return list(step(dict(enumerate(parameters)), self.index).values()), 1, {}

    strategy = Compressed(legacy.FedAvg(**legacy.options(2)), "sign()", seed=0)
    model, _ = legacy.train(strategy, legacy.wrapped(Client, 2), 2)
    assert_only_trained_entries_differ(
        dict(enumerate(model)), dict(enumerate(legacy.initial_model()))
    )


@pytest.mark.parametrize("feedback", ["ef", "plain"])
@pytest.mark.parametrize(
    "uplink", ["sign()", "sign(block=64)", "uniform(bits=1)", "flat(inner=sign())"]
)
def test_the_scale_of_signs_ignores_untouched_lines(uplink, feedback):
    start = {"table": START["table"]}
    found, exact = (
        run(spec, feedback, start, num_rounds=1)[0]["table"] - start["table"]
        for spec in (uplink, "identity()")
    )
    nmse = np.square(found - exact).sum() / np.square(exact).sum()
    assert nmse == pytest.approx(1 - 2 / np.pi, abs=0.05)  # as for a dense update


def test_the_trained_entries_arrive():
    found, exact = (
        run(uplink, num_rounds=6)[0] for uplink in ("dither(nmse=0.1)", "identity()")
    )
    for name, x in START.items():
        assert np.linalg.norm(found[name] - exact[name]) < 0.05 * np.linalg.norm(
            exact[name] - x
        )


@pytest.mark.parametrize(
    ("uplink", "has_mask"),
    [("auto", False), ("topk(fraction=0.05)", False), ("sign()", True)],
)
def test_masks_are_small(uplink, has_mask, monkeypatch):
    start = {"table": np.random.default_rng(0).standard_normal((300, 200), "f4")}
    size = run(uplink, start=start)[1].bytes_of(direction="up")
    monkeypatch.setattr(
        "fl_lowrank.clients.update_encoding.select_lines", np.zeros_like
    )
    unmasked = run(uplink, start=start)[1].bytes_of(direction="up")
    assert (size != unmasked) == has_mask
    assert size < 1.02 * unmasked
