"""Unusual arrays give correct results on both APIs, and their plans are reported."""

import logging
import re
from functools import partial

import numpy as np
import pytest
from flwr.app import Array, ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.clients import CompressionMod
from fl_lowrank.strategies import Compressed, CompressedGrid
from fl_lowrank.tools.testing import LoopbackGrid
from tests.support import small_runs as federation
from tests.support.list_apps import (
    APIS,
    NUM_CLIENTS,
    ListApp,
    Model,
    Outcome,
    average,
)

SHAPES = (64, 96), (96,), (96, 96), (96,), (96, 96), (96,)
both_apis = pytest.mark.parametrize("api", APIS)
#: Suffices where the plans depend neither on a long history nor on a majority.
ShortApp = partial(ListApp, num_rounds=4, num_clients=2)


def draw(*seed: int, shapes=SHAPES) -> Model:
    rng = np.random.default_rng(seed)
    return [0.1 * rng.standard_normal(shape, np.float32) for shape in shapes]


INITIAL = draw(0)


def draw_target(client: int) -> Model:
    """Return a client's optimum: the initial model plus a change of rank 1."""
    rng = np.random.default_rng(client + 1)
    factors = ([rng.standard_normal(n, np.float32) for n in shape] for shape in SHAPES)
    changes = (f[0] if len(f) == 1 else np.outer(*f) for f in factors)
    return [x + 0.1 * change for x, change in zip(INITIAL, changes, strict=True)]


TARGETS = [draw_target(client) for client in range(NUM_CLIENTS)]


def descend(model: Model, client: int, round_: int = 0) -> Model:
    return [x + 0.1 * (t - x) for x, t in zip(model, TARGETS[client], strict=False)]


def measure_norm(arrays: Model) -> float:
    return float(np.sqrt(sum(np.sum(x.astype(np.float64) ** 2) for x in arrays)))


def subtract(a: Model, b: Model) -> Model:
    return [x - y for x, y in zip(a[: len(SHAPES)], b, strict=False)]


def measure_error(plain: Outcome, found: Outcome) -> float:
    """Return the distance of the final models, relative to how far plain has moved."""
    moved = measure_norm(subtract(plain.model, INITIAL))
    return measure_norm(subtract(found.model, plain.model)) / moved


def add_masks(size: float, dtype: type = np.float32):
    def train(model: Model, client: int, round_: int) -> Model:
        own, other = (draw(9, round_, (client + k) % NUM_CLIENTS) for k in (0, 1))
        parts = zip(descend(model, client), own, other, strict=True)
        return [x + dtype(10 * size) * (a.astype(dtype) - b) for x, a, b in parts]

    return train


def average_to_float32(model: Model, replies, round_: int) -> Model:
    return [x.astype(np.float32) for x in average(model, replies, round_)]


@both_apis
@pytest.mark.parametrize(("size", "dtype"), [(5.0, np.float32), (1e7, np.float64)])
def test_large_masks_are_lossless_and_the_log_says_why(api, size, dtype):
    app = ListApp(INITIAL, add_masks(size, dtype), average_to_float32, num_rounds=4)
    plain, found = app.compare(api, downlink=None)
    assert measure_error(plain, found) < 1e-3
    assert found.list_reasons("up")["2"] <= {"masked", "reshaped"}
    (table,) = found.warnings
    assert "masks of secure aggregation" in table


@both_apis
def test_moderate_masks_get_the_bytes_that_the_error_limit_needs(api):
    plain, found = ListApp(INITIAL, add_masks(0.3), num_rounds=18).compare(api)
    error = measure_norm(subtract(found.model, plain.model)) / measure_norm(plain.model)
    assert error**2 < 0.015
    assert "large-update" in found.list_reasons("up")["2"]
    assert found.compute_last_ratio("up") > 2


def clip(returns_deltas: bool, bound: float):
    def train(model: Model, client: int, round_: int) -> Model:
        parts = zip(draw(3, client, round_), draw(4), strict=True)
        step = [own + common for own, common in parts]
        factor = np.float32(bound / measure_norm(step))
        pairs = zip(model, step, strict=True)
        return [factor * s + (0 if returns_deltas else x) for x, s in pairs]

    return train


@both_apis
@pytest.mark.parametrize("returns_deltas", [False, True])
def test_updates_that_clients_have_clipped_arrive_within_the_bound(api, returns_deltas):
    norms = []

    def aggregate(model: Model, replies, round_: int) -> Model:
        steps = [r if returns_deltas else subtract(r, model) for r in replies]
        norms.extend(map(measure_norm, steps))
        return [x + s for x, s in zip(model, average(model, steps, 0), strict=True)]

    app = ListApp(INITIAL, clip(returns_deltas, 0.2), aggregate, num_rounds=5)
    settings = {"uplink": "topk(fraction=0.2)"}
    app.run(api, settings)
    assert max(norms) > 1.05 * 0.2
    norms.clear()
    app.run(api, settings | {"clipped": True})
    assert 0.15 < max(norms) < 0.2 * (1 + 1e-4)


def test_the_mean_update_of_a_linear_strategy_respects_the_bound(tmp_path):
    """The clients nearly agree, so the mean has the same norm as each update."""
    steps, last = [], [INITIAL[2]]

    def train(arrays, client):
        step = draw(4)[2] + 0.003 * draw(5, client)[2]
        return {"w": arrays["w"] + np.float32(0.2 / measure_norm([step])) * step}

    def observe(round_, arrays):
        steps.append(measure_norm([arrays["w"].numpy() - last[0]]))
        last[0] = arrays["w"].numpy()

    grid, path = LoopbackGrid(federation.app_of(train), 3), tmp_path / "checkpoint"
    for num_rounds, resume in ((4, None), (10, path)):
        inner = FedAvg(fraction_evaluate=0.0)
        strategy = Compressed(
            inner, "topk(fraction=0.2)", checkpoint=path, seed=0, clipped=True
        )
        arrays = federation.record_of(w=INITIAL[2])
        strategy.start(grid, arrays, num_rounds, evaluate_fn=observe, resume=resume)
    assert 0.19 < max(steps) < 0.2 * (1 + 1e-4)


@pytest.mark.parametrize("pruning_client", range(NUM_CLIENTS))
def test_the_mean_is_right_if_one_client_sends_an_array_exactly(pruning_client):
    def train(arrays, client):
        trained = arrays["w"] + np.float32(0.01 * (client + 1))
        if client == pruning_client:
            trained[:, ::2] = 0.0
        return {"w": trained}

    grid = LoopbackGrid(federation.app_of(train), NUM_CLIENTS)
    strategy = Compressed(
        FedAvg(fraction_evaluate=0.0), "identity()", downlink=None, seed=0
    )
    result = strategy.start(grid, federation.record_of(w=INITIAL[2]), 1)
    trained = [train({"w": INITIAL[2]}, client)["w"] for client in range(NUM_CLIENTS)]
    found = result.arrays["w"].numpy()
    np.testing.assert_allclose(found, np.mean(trained, 0), atol=1e-6)


@pytest.mark.parametrize(
    "step",
    [lambda *seed: draw(4), lambda *seed: [0.01 * np.sign(x) for x in draw(*seed)]],
)
def test_equal_norms_alone_are_not_taken_for_clipping(step):
    def train(model: Model, client: int, round_: int) -> Model:
        return [x + 0.1 * s for x, s in zip(model, step(client, round_), strict=True)]

    found = ListApp(INITIAL, train, num_rounds=3).run("message", {})
    assert not [warning for warning in found.warnings if "clipped" in warning]


def adam(model: Model, client: int, round_: int) -> Model:
    w, m, v = model
    for step in range(3):
        g = 0.01 * (w - TARGETS[client][0]) + 0.01 * draw(client, round_, step)[0]
        m, v = 0.9 * m + 0.1 * g, 0.999 * v + 0.001 * g * g
        w = w - 1e-3 * m / (np.sqrt(v) + 1e-8)
    return [w, m, v]


@both_apis
@pytest.mark.parametrize("is_warm", [False, True])
def test_both_moments_of_an_optimizer_are_lossless(api, is_warm):
    initial = [INITIAL[0], 0 * INITIAL[0], 0 * INITIAL[0]]
    initial = adam(initial, 0, 0) if is_warm else initial
    _, found = ListApp(initial, adam, num_clients=2).compare(api)
    reasons = found.list_reasons("up")
    assert reasons["0"] == {"default"}
    assert reasons["1"] | reasons["2"] <= {"moments", "recomputed"}
    _, m, v = found.model
    assert (m**2 <= 53 * v).all()


ORDER = [1, 0, 5, 4, 3, 2]


@both_apis
def test_a_reply_in_another_order_is_compressed_like_the_ordinary_one(api):
    def train(model: Model, client: int, round_: int) -> Model:
        trained = descend(model, client)
        return [trained[i] for i in ORDER]

    def aggregate(model: Model, replies, round_: int) -> Model:
        mean = average(model, replies, round_)
        return [mean[ORDER.index(i)] for i in range(len(ORDER))]

    plain, found = ShortApp(INITIAL, train, aggregate).compare(api)
    ordinary = ShortApp(INITIAL, descend).run(api, {})
    assert measure_error(plain, found) < 1.5 * measure_error(plain, ordinary) < 0.2
    assert found.num_bytes < 1.1 * ordinary.num_bytes
    assert found.list_reasons("up") == {str(i): {"default"} for i in ORDER}


@pytest.mark.parametrize("inner", [FedAvg, federation.Overriding])
def test_a_subset_in_another_order_is_decoded_in_that_order(inner):
    def train(arrays, client):
        return {"b": arrays["b"] + 0.01, "a": arrays["a"] - 0.02}

    initial = federation.record_of(a=INITIAL[2], b=INITIAL[4], private=INITIAL[0])
    strategy = Compressed(inner(fraction_evaluate=0.0), "identity()", seed=0)
    found = federation.train(
        strategy, federation.app_of(train), arrays=initial, num_rounds=1
    )
    np.testing.assert_allclose(found.arrays["a"].numpy(), INITIAL[2] - 0.02, atol=1e-6)
    np.testing.assert_allclose(found.arrays["b"].numpy(), INITIAL[4] + 0.01, atol=1e-6)


def test_clients_that_pick_different_sources_are_averaged_correctly():
    def train(arrays, client):
        return {"w": arrays["ab"[client % 2]] + np.float32(0.01)}

    initial = federation.record_of(a=INITIAL[2], b=INITIAL[4])
    strategy = Compressed(FedAvg(fraction_evaluate=0.0), "identity()", seed=0)
    found = federation.train(
        strategy, federation.app_of(train), arrays=initial, num_rounds=1
    )
    expected = (INITIAL[2] + INITIAL[4]) / 2 + 0.01
    np.testing.assert_allclose(found.arrays["w"].numpy(), expected, atol=1e-6)


@both_apis
@pytest.mark.parametrize(
    "first", [[draw(7)[1], *INITIAL], [*draw(7)[2:4], *INITIAL], [np.zeros(1, "f")], []]
)
def test_the_initial_arrays_do_not_determine_later_plans(api, first):
    def train(model: Model, client: int, round_: int) -> Model:
        return descend(model[-len(SHAPES) :] if len(model) > 1 else INITIAL, client)

    plain, found = ShortApp(first, train).compare(api)
    assert measure_error(plain, found) < 0.15
    assert found.compute_last_ratio("up") > 10
    assert found.compute_last_ratio("down") > 10
    assert not [warning for warning in found.warnings if "wrap the server" in warning]


def test_a_large_model_may_follow_a_placeholder():
    large = np.random.default_rng(0).standard_normal(1_200_000, np.float32)
    app = ListApp([np.zeros(1)], lambda *_: [large], num_rounds=1)
    (found,) = app.run("message", {}).model
    np.testing.assert_allclose(found, large, rtol=1e-6)


@both_apis
@pytest.mark.parametrize(
    "describe",
    [
        lambda round_: np.array(["w1", "b1"]),
        lambda round_: np.array(["round " * round_]),
        lambda round_: np.arange(10 * round_, dtype=np.uint8),
    ],
    ids=["text", "growing text", "growing bytes"],
)
def test_a_string_array_passes_unchanged_among_compressed_arrays(api, describe):
    def train(model: Model, client: int, round_: int) -> Model:
        if round_ > 1:
            np.testing.assert_array_equal(model[-1], describe(round_ - 1), strict=True)
        return [*descend(model, client), describe(round_)]

    def aggregate(model: Model, replies, round_: int) -> Model:
        return [*average(model, [r[:-1] for r in replies], round_), replies[0][-1]]

    plain, found = ShortApp(INITIAL, train, aggregate).compare(api)
    np.testing.assert_array_equal(found.model[-1], describe(4), strict=True)
    assert measure_error(plain, found) < 0.15
    assert found.compute_last_ratio("up") > 10
    assert found.compute_last_ratio("down") > 10


def test_an_array_with_a_custom_serialization_passes_unchanged(tmp_path):
    def opaque(number: int) -> Array:
        return Array("bfloat16", (2,), "raw", bytes([number] * 4))

    app = ClientApp(mods=[CompressionMod()])

    @app.train()
    def train(message, context):
        arrays, round_ = message.content["arrays"], message.content["config"]["n"]
        assert arrays["own"] == opaque(round_)
        trained = {"own": opaque(round_ + 1), "w": Array(0.99 * arrays["w"].numpy())}
        return Message(RecordDict({"arrays": ArrayRecord(trained)}), reply_to=message)

    network = LoopbackGrid(app, 1)
    grid = CompressedGrid(network, checkpoint=tmp_path / "checkpoint")
    arrays = ArrayRecord({"own": opaque(0), "w": Array(INITIAL[2])})
    for round_ in range(4):
        config = ConfigRecord({"n": round_})
        content = RecordDict({"arrays": arrays, "config": config})
        (reply,) = grid.send_and_receive(
            [Message(content, network.node_ids[0], "train")]
        )
        arrays = reply.content["arrays"]
    assert arrays["own"] == opaque(4)
    assert grid.ledger.compute_ratio("up") > 3
    resumed = CompressedGrid(network, resume=tmp_path / "checkpoint")
    assert resumed.last_model["own"] == opaque(3)


@both_apis
def test_a_hyperparameter_in_the_model_arrives_exactly_and_costs_nothing(api):
    def value(round_: int) -> np.ndarray:
        return np.array([3.0, 50.0, 3.1][round_ % 3], np.float32)

    def train(model: Model, client: int, round_: int) -> Model:
        assert model[-1] == value(round_ - 1)
        return [*descend(model, client), model[-1]]

    def aggregate(model: Model, replies, round_: int) -> Model:
        return [*average(model, replies, round_)[:-1], value(round_)]

    found = ShortApp([*INITIAL, value(0)], train, aggregate, num_rounds=6).run(api, {})
    ordinary = ShortApp(INITIAL, descend, num_rounds=6).run(api, {})
    assert found.num_bytes < 1.1 * ordinary.num_bytes
    assert not found.warnings


def prune_until(last_round: int):
    def train(model: Model, client: int, round_: int) -> Model:
        trained = descend(model, client)
        if round_ <= last_round:
            trained[2] = np.where(abs(INITIAL[2]) < 0.04, np.float32(0), trained[2])
        return trained

    return train


@both_apis
def test_pruned_entries_stay_zero_and_the_others_are_compressed(api):
    plain, found = ShortApp(INITIAL, prune_until(4)).compare(api)
    np.testing.assert_array_equal(found.model[2] == 0, plain.model[2] == 0)
    assert not found.warnings
    assert min(map(found.ledger.compute_ratio, ("up", "down"))) > 8


@both_apis
def test_compression_returns_when_pruning_ends(api):
    plain, found = ShortApp(INITIAL, prune_until(1)).compare(api)
    assert measure_error(plain, found) < 0.15
    assert found.compute_last_ratio("up") > 10
    assert found.compute_last_ratio("down") > 10


@both_apis
def test_the_table_explains_weights_that_are_viewed_as_integers(api):
    def train(model: Model, client: int, round_: int) -> Model:
        trained = descend([x.view(np.float32) for x in model], client)
        return [x.view(np.int32) for x in trained]

    initial = [x.view(np.int32) for x in INITIAL]
    app = ListApp(initial, train, lambda model, replies, _: replies[0], num_rounds=3)
    (table,) = app.compare(api)[1].warnings
    assert re.search(r"uplink +'2' .* exact +integer", table)
    assert re.search(r"downlink +'2' .* exact +integer", table)


@both_apis
def test_a_small_model_is_explained_without_a_warning(api, caplog):
    app = ListApp([INITIAL[1]], lambda model, *_: [0.9 * model[0]])
    with caplog.at_level(logging.INFO, "flwr"):
        found = app.run(api, {})
    (table,) = [text for text in caplog.messages if "cost most" in text]
    assert "' is part of a model below 16 kB" in table
    assert "downlink=True" in table
    assert not found.warnings


@pytest.mark.parametrize(
    ("dtype", "uplink"),
    [(np.float16, "identity()"), (np.float32, "topk(fraction=1.0)")],
)
def test_an_update_is_never_larger_than_its_arrays(dtype, uplink):
    def train(model: Model, client: int, round_: int) -> Model:
        return [x.astype(dtype) for x in descend(model, client)]

    app = ListApp([x.astype(dtype) for x in INITIAL], train, num_rounds=2)
    plain, found = app.compare("message", uplink=uplink, downlink=None)
    assert measure_error(plain, found) < 0.01


def test_queries_and_late_replies_are_counted():
    app = federation.app_of(lambda arrays, _: arrays)

    @app.query()
    def query(message, context):
        content = {"arrays": ArrayRecord(INITIAL), "metrics": MetricRecord()}
        return Message(RecordDict(content), reply_to=message)

    network = LoopbackGrid(app, 1)
    grid, (node,) = CompressedGrid(network), network.node_ids
    content = RecordDict({"arrays": ArrayRecord(INITIAL)})
    for kind in ("query", "train", "query", "evaluate"):
        assert len(grid.send_and_receive([Message(content, node, kind)])) == 1
    ids = grid.push_messages([Message(content, node, "train")])
    grid.give_up(ids)
    grid.pull_messages(ids)
    assert grid.ledger.bytes_of(direction="up") == network.array_bytes_up
    assert grid.ledger.bytes_of(direction="down") == network.array_bytes_down


def test_per_array_ledger_rows_survive_a_restart(tmp_path):
    ledgers = []
    for parts in ([4], [2, 4]):
        grid = LoopbackGrid(federation.quadratic_app(), 2)
        path = tmp_path / str(len(parts))
        for i, num_rounds in enumerate(parts):
            strategy = Compressed(FedAvg(), "topk(k=3)", checkpoint=path, seed=0)
            arrays = federation.initial_arrays(buffers=True)
            strategy.start(grid, arrays, num_rounds, resume=path if i else None)
        ledgers.append(strategy.ledger.arrays())
    assert ledgers[0] == ledgers[1]
    up = {row["array"]: row["reason"] for row in ledgers[0] if row["direction"] == "up"}
    assert up == {
        "": "overhead",
        "w": "default",
        "bn.running_mean": "statistic",
        "bn.num_batches_tracked": "integer",
    }
