"""For a small model in float64, ``auto`` is lossless."""

import logging
from dataclasses import replace
from itertools import count, cycle

import numpy as np
import pytest
from flwr.app import ArrayRecord
from flwr.serverapp.strategy import DifferentialPrivacyClientSideFixedClipping, FedAvg

from fl_lowrank.flower.model import Model
from fl_lowrank.strategies import Compressed
from fl_lowrank.strategies.messaging.requests import RequestBuilder
from fl_lowrank.strategies.messaging.run_state import RunState
from fl_lowrank.strategies.precision.small_models import classify_model
from fl_lowrank.strategies.running.run import Run
from fl_lowrank.tools.testing import LoopbackGrid
from tests.support.front_ends import FRONT_ENDS, draw_model, run_front_end, take_step
from tests.support.small_runs import app_of

SMALL = draw_model((10, 600), (10,), dtype="float64")
TINY = draw_model((9, 124), (9,), dtype="float64")
LARGE = draw_model((200, 200), dtype="float64")
SINGLE = draw_model((10, 600), (10,))
IDENTITY, F16, TOPK = "identity()", "f16()", "topk(fraction=0.3)"
REASON = "small and in float64"


def has_preset(outcome):
    return all(x.startswith("waterfill") for x in (*outcome.uplinks, outcome.downlink))


@pytest.mark.parametrize(
    ("models", "expected"),
    [
        ([{"f8": 32_768, "i8": 99_999}], True),
        ([{"f8": 32_768, "f4": 1}], False),
        ([{"f8": 11, "f4": 10}], True),
        ([{"f8": 10, "f4": 10}], False),
        ([{"f4": 10}, {"f8": 10}], False),
        ([{"i8": 10}, {"f8": 10}], False),
        ([{"f8": 10}, {"f4": 10}], True),
        ([{"f8": 1}, {"f8": 32_769}, {"f8": 1}], False),
        ([{}, {"f4": 0}, {"f8": 10}], True),
    ],
)
def test_the_first_types_and_the_largest_size_decide(models, expected):
    found = None
    for sizes in models:
        record = ArrayRecord([np.zeros(size, dtype) for dtype, size in sizes.items()])
        found = classify_model(Model({"": record}).layout, found)
    assert found is expected


@pytest.mark.parametrize("model", [SMALL, TINY], ids=["small", "tiny"])
@pytest.mark.parametrize("front_end", FRONT_ENDS)
def test_every_front_end_is_lossless_and_says_so_once(front_end, model, caplog):
    caplog.set_level(logging.INFO, "flwr")
    outcome = run_front_end(front_end, model, num_rounds=3)
    outcome.run.state.log_summary()
    assert (outcome.uplinks, outcome.downlink) == ([IDENTITY], None)
    np.testing.assert_equal(outcome.received[0], model)
    if front_end != "FedBuff":  # which discounts stale updates
        expected = take_step(take_step(take_step(model)))
        np.testing.assert_allclose(outcome.final[0], expected[0], rtol=0, atol=1e-14)
    assert caplog.text.count(REASON) == caplog.text.count("nothing is saved.") == 1
    assert ('uplink="f16()", downlink="f16()"' in caplog.text) == (model is SMALL)
    assert "ratio is only" not in caplog.text


@pytest.mark.parametrize(
    ("settings", "link"),
    [
        ({"uplink": TOPK}, "downlink"),
        pytest.param({"downlink": True}, "uplink", id="downlink on"),
        ({"uplink": F16, "downlink": F16}, None),
    ],
)
def test_the_log_names_only_the_lossless_direction(settings, link, caplog):
    caplog.set_level(logging.INFO, "flwr")
    run_front_end("Compressed", SMALL, **settings)
    for part in (REASON, f"saved on the {link}", f'weights, {link}="f16()" saves'):
        assert (part in caplog.text) == (link is not None)


@pytest.mark.parametrize(
    ("settings", "uplink", "downlink"),
    [
        ({"preset": "precise"}, IDENTITY, None),
        ({"downlink": True}, IDENTITY, F16),
        ({"downlink": True, "strategy": "FedAdam"}, IDENTITY, F16),
        ({"feedback": "plain"}, IDENTITY, None),
        ({"feedback": "ef21"}, IDENTITY, None),
        ({"uplink": Compressed(FedAvg(), preset="precise").uplink}, IDENTITY, None),
        ({"uplink": f"1: {TOPK}; *: auto"}, f"1: {TOPK}; *: {IDENTITY}", None),
        ({"downlink": f"1: {TOPK}; *: auto"}, IDENTITY, f"1: {TOPK}; *: {IDENTITY}"),
        ({"uplink": TOPK}, TOPK, None),
        pytest.param({"downlink": TOPK}, IDENTITY, TOPK, id="written downlink"),
        ({"num_rounds": 1}, IDENTITY, None),
    ],
)
def test_only_auto_changes(settings, uplink, downlink):
    outcome = run_front_end("Compressed", SMALL, **settings)
    assert (outcome.uplinks, outcome.downlink) == ([uplink], downlink)


@pytest.mark.parametrize("front_end", ["Compressed", "legacy", "CompressedGrid"])
def test_the_counts_and_sums_of_a_tiny_model_stay_exact(front_end):
    totals = [np.array([5001.0]), np.array([9_951_991.0, -15_003.0, 7.0])]
    zeros = [np.zeros_like(x) for x in totals]
    outcome = run_front_end(front_end, zeros, step=lambda arrays: totals)
    np.testing.assert_equal(outcome.received[-1], totals)


def test_clients_keep_short_arrays_exact_for_a_server_of_release_0_14(monkeypatch):
    def add_option(*args, add=RequestBuilder.add_client):
        return replace(add(*args), keeps_short_arrays=True)

    monkeypatch.setattr(RequestBuilder, "add_client", add_option)
    totals = [np.array([5001.0]), np.array([9_951_991.0, -15_003.0, 7.0])]
    zeros = [np.zeros_like(x) for x in totals]
    outcome = run_front_end("Compressed", zeros, step=lambda _: totals, uplink=F16)
    np.testing.assert_equal(outcome.received[-1], totals)


@pytest.mark.parametrize("front_end", ["Compressed", "legacy", "CompressedGrid"])
def test_integers_that_averaging_converts_do_not_end_the_choice(front_end):
    def step(arrays):
        return [*take_step(arrays[:-1]), arrays[-1] + 1]

    outcome = run_front_end(front_end, [*SMALL, np.arange(40_000)], step=step)
    assert (outcome.uplinks, outcome.downlink) == ([IDENTITY], None)


@pytest.mark.parametrize(("downlink", "expected"), [("auto", None), (True, F16)])
def test_control_variates_do_not_change_the_choice(downlink, expected):
    model = SMALL + [np.zeros_like(x) for x in SMALL]
    outcome = run_front_end("Compressed", model, downlink=downlink)
    assert outcome.run.state.precision.has_variates
    assert (outcome.uplinks, outcome.downlink) == ([IDENTITY], expected)


def test_counts_are_not_taken_for_the_rounded_model():
    counts = np.arange(129.0, 255.0)  # they fit bfloat16, and need all its bits
    outcome = run_front_end("Compressed", [counts + 0.25], step=lambda _: [counts])
    np.testing.assert_equal(outcome.received[-1], [counts])


def test_auto_is_lossless_beside_a_written_rule():
    rules = f"1: {TOPK}; *: auto"
    outcome = run_front_end("Compressed", SMALL, uplink=rules, downlink=rules)
    expected = take_step(SMALL)[0]
    np.testing.assert_allclose(outcome.received[-1][0], expected, rtol=0, atol=1e-14)


def convert_replies(*dtypes):
    """Return a training step whose replies have the dtypes in turn."""
    turns = cycle(dtypes)

    def step(arrays):
        dtype = next(turns)
        return [x.astype(dtype) for x in take_step(arrays)]

    return step


@pytest.mark.parametrize("front_end", ["Compressed", "legacy", "CompressedGrid"])
@pytest.mark.parametrize(
    ("strategy", "dtypes"),
    [
        ("FedAvg", ["f4"]),
        pytest.param("FedAvg", ["f8", "f8", "f2", "f2"], id="FedAvg with float16"),
        ("FedAdam", ["f4"]),
        pytest.param("FedMedian", ["f4", "f8"], id="FedMedian with float32"),
    ],
)
def test_the_model_has_the_dtypes_of_plain_flower(front_end, strategy, dtypes):
    model = [TINY[0], TINY[1].astype("f4")]
    plain, ours = (
        run_front_end(
            front_end,
            model,
            strategy=strategy,
            step=convert_replies(*dtypes),
            num_rounds=3,
            uplink=uplink,
        )
        for uplink in (None, "auto")
    )
    pairs = zip(
        [*ours.received, ours.final], [*plain.received, plain.final], strict=True
    )
    for found, expected in pairs:
        for x, y in zip(found, expected, strict=True):
            np.testing.assert_allclose(x, y, atol=1e-6, strict=True)


def test_a_client_with_another_dtype_than_most_is_averaged():
    def train(arrays, partition):
        dtype = "f4" if partition == 2 else "f8"
        return {name: (x + partition).astype(dtype) for name, x in arrays.items()}

    strategy = Compressed(FedAvg(fraction_evaluate=0.0))
    plain, ours = (
        server.start(LoopbackGrid(app_of(train), 3), ArrayRecord(TINY), 2).arrays
        for server in (FedAvg(fraction_evaluate=0.0), strategy)
    )
    np.testing.assert_allclose(ours["0"].numpy(), plain["0"].numpy(), atol=1e-5)


@pytest.mark.parametrize("front_end", ["Compressed", "legacy"])
@pytest.mark.parametrize("dtype", ["f8", "f4"])
@pytest.mark.parametrize("factor", [1e9, np.nan])
def test_a_diverged_reply_is_rejected_in_any_dtype(front_end, dtype, factor):
    calls = count()

    def step(arrays):
        if next(calls) == 5:
            return [(factor * x).astype(dtype) for x in take_step(arrays)]
        return take_step(arrays)

    outcome = run_front_end(front_end, TINY, step=step, num_rounds=3, max_norm=1000.0)
    expected = take_step(take_step(take_step(TINY)))
    np.testing.assert_allclose(outcome.final[0], expected[0])


@pytest.mark.parametrize("front_end", ["Compressed", "legacy"])
def test_a_personal_array_stays_on_the_client_in_any_dtype(front_end):
    outcome = run_front_end(front_end, TINY, step=convert_replies("f4"), personal=1)
    assert outcome.final[0].dtype == "f4"
    np.testing.assert_equal(outcome.final[1], TINY[1])


@pytest.mark.parametrize("front_end", ["Compressed", "legacy"])
def test_a_resumed_run_keeps_the_dtype_of_the_replies(front_end, tmp_path):
    path, step = tmp_path / "run.ckpt", convert_replies("f4")
    first = run_front_end(front_end, SMALL, step=step, checkpoint=path)
    resumed = run_front_end(front_end, SMALL, step=step, num_rounds=3, resume=path)
    assert resumed.uplinks == [IDENTITY]
    np.testing.assert_array_equal(resumed.received[0][0], first.final[0], strict=True)


def test_auto_is_lossless_under_client_side_clipping_too():
    inner = DifferentialPrivacyClientSideFixedClipping(FedAvg(), 1.0, 1.0, 2)
    run = Run(Compressed(inner)._run_settings, inner)
    run.begin(ArrayRecord(SMALL))
    assert str(run.state.uplink.codec) == IDENTITY
    assert run.settings.downlink is None


@pytest.mark.parametrize(
    ("model", "settings"),
    [
        pytest.param(SMALL, {"preset": "compact"}, id="compact"),
        (LARGE, {}),
        (SINGLE, {"strategy": "FedAdam"}),
    ],
)
def test_other_runs_keep_their_preset(model, settings, caplog):
    caplog.set_level(logging.INFO, "flwr")
    assert has_preset(run_front_end("CompressedGrid", model, **settings))
    assert REASON not in caplog.text


@pytest.mark.parametrize("front_end", ["Compressed", "legacy", "CompressedGrid"])
def test_the_preset_returns_for_good_after_a_placeholder(front_end, tmp_path):
    def step(arrays):
        return take_step(LARGE if arrays[0].size == 1 else arrays)

    path, placeholder = tmp_path / "run.ckpt", [np.zeros(1)]
    outcome = run_front_end(front_end, placeholder, step=step, checkpoint=path)
    assert outcome.uplinks[0] == IDENTITY
    del outcome.requests[:2]
    assert has_preset(outcome)
    resumed = run_front_end(
        front_end, placeholder, step=step, num_rounds=3, resume=path
    )
    assert resumed.uplinks
    assert has_preset(resumed)


@pytest.mark.parametrize("front_end", ["Compressed", "legacy", "CompressedGrid"])
@pytest.mark.parametrize("is_old", [False, True])
def test_a_resumed_run_keeps_its_choice(front_end, is_old, tmp_path, monkeypatch):
    def omit_choice(state, model, save=RunState.state_dict):
        return save(state, model) | {
            "small_float64": False
        }  # as an old checkpoint is read

    if is_old:
        monkeypatch.setattr(RunState, "state_dict", omit_choice)
    path = tmp_path / "run.ckpt"
    run_front_end(front_end, SMALL, checkpoint=path)
    resumed = run_front_end(front_end, SMALL, num_rounds=3, resume=path)
    assert has_preset(resumed) == is_old
    assert ((resumed.uplinks, resumed.downlink) == ([IDENTITY], None)) != is_old


def test_a_loop_that_resumes_with_a_widened_model_keeps_its_preset(tmp_path):
    path = tmp_path / "run.ckpt"
    first = run_front_end("CompressedGrid", SINGLE, strategy="FedAdam", checkpoint=path)
    wide = [x.astype("float64") for x in first.final]
    assert has_preset(
        run_front_end("CompressedGrid", wide, strategy="FedAdam", resume=path)
    )


@pytest.mark.parametrize("settings", [{}, {"moments": True}], ids=str)
def test_the_mean_keeps_probabilities_that_fall_by_many_decades(settings):
    prior = np.random.default_rng(0).dirichlet([5.0] * 50, 40)

    def update_posterior(arrays, site):
        x = arrays["0"] * np.exp(-60 * (np.linspace(-1, 1, 50) - 0.01 * site) ** 2)
        return {"0": x / x.sum(1, keepdims=True)}

    grid = LoopbackGrid(app_of(update_posterior, n=lambda site: site + 1), 3)
    strategy = Compressed(FedAvg(fraction_evaluate=0.0), **settings)
    found = strategy.start(grid, ArrayRecord([prior]), 2).arrays["0"].numpy()
    for _ in range(2):
        replies = [update_posterior({"0": prior}, site)["0"] for site in range(3)]
        prior = np.average(replies, axis=0, weights=[1, 2, 3])
    assert prior.min() < 1e-40
    np.testing.assert_allclose(found, prior, rtol=1e-6)


@pytest.mark.parametrize("front_end", ["Compressed", "legacy", "CompressedGrid"])
@pytest.mark.parametrize("second", [np.ones((2, 2)), np.eye(2)], ids=["ones", "eye"])
def test_a_placeholder_may_have_ones(second, front_end):
    moments = [
        np.array([48.137, 2021.0]),
        np.array([[2317.1709, 0.1], [0.1, 4e6 + 0.6]]),
    ]
    first = [np.zeros(2, np.float32), second.astype(np.float32)]
    outcome = run_front_end(front_end, first, step=lambda _: moments)
    np.testing.assert_equal(outcome.received[0], first)
    for found, expected in zip(outcome.received[-1], moments, strict=True):
        np.testing.assert_allclose(found, expected, rtol=1e-14)
