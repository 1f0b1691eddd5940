"""Apps whose results, or whose clients' secrets, an ordinary compression would harm."""

import hashlib

import numpy as np
import pytest
from flwr.app import ConfigRecord, RecordDict
from flwr.serverapp.strategy import FedAdam, FedAvg, FedMedian, Krum

from fl_lowrank.strategies import Compressed
from fl_lowrank.tools.testing import LoopbackGrid
from tests.support.federations import Federation, draw, take_step
from tests.support.list_apps import APIS, ListApp, average
from tests.support.small_runs import (
    Overriding,
    app_of,
    record_of,
    record_requests,
    train,
)


def test_the_strategy_may_turn_integers_into_fractions():
    def aggregate(model, *_):
        return [np.array([0.4, 0.9, 1.7]), model[1]]

    received = []

    def fit(model, *_):
        received.append(model[0].tolist())
        return model

    ListApp([np.ones(3, int), draw(0)], fit, aggregate, 2).run("message", {})
    assert received[-1] == [0.4, 0.9, 1.7]


@pytest.mark.parametrize("api", APIS)
@pytest.mark.parametrize("missing", [np.nan, np.inf])
def test_a_custom_strategy_gets_missing_values(api, missing):
    def report(model, client, _):
        x = draw(client) + 5.0
        x[client] = missing if client == 0 else x[client]
        return [x]

    def aggregate(_, replies, __):
        (with_gaps,) = (x for (x,) in replies if not np.isfinite(x).all())
        np.testing.assert_array_equal(with_gaps, report(None, 0, 0)[0])
        return [np.nanmin([x for (x,) in replies], 0)]

    found = ListApp([draw(9)], report, aggregate, 2).run(api, {})
    assert np.isfinite(found.model[0]).all()


@pytest.mark.parametrize(
    ("base", "rows"), [(FedAvg, 1), (FedMedian, 1), (Overriding, None)]
)
def test_other_replies_with_nan_are_refused(base, rows):
    def diverge(model, client, round_):
        model = take_step(model, client, round_)
        model["w"][: rows if client else 0] = np.nan
        return model

    run = Federation(train=diverge, base=base).run(2)
    assert np.isfinite(run.models[2]["w"]).all()


def test_float64_replies_to_a_placeholder_stay_exact():
    true = 1.7e9 + draw(0, shape=(40,)).astype(np.float64)
    run = Federation({"x": np.zeros(40, np.float32)}, lambda *_: {"x": true}).run(2)
    assert np.allclose(run.models[1]["x"], true, 1e-15, 0.0)
    assert np.array_equal(run.received[2, 0]["x"], run.models[1]["x"])


@pytest.mark.parametrize("base", [FedAvg, FedAdam])
def test_float32_replies_to_a_placeholder_return_to_the_preset(base):
    run = Federation({"w": np.zeros((72, 64), np.float32)}, base=base).run(2)
    assert run.list_rounds(lambda request: request.codec == "identity()") == [1]
    assert run.models[2]["w"].dtype == np.float32
    assert not run.warnings


@pytest.mark.parametrize("api", ["message", "legacy"])
def test_a_start_from_zeros_costs_no_whole_model(api):
    def fit(model, *key):
        assert key[1] > 1 or not model[0].any()
        return [model[0] + draw(*key, shape=(100, 50))]

    found = ListApp([np.zeros((100, 50), np.float32)], fit, num_rounds=2).run(api, {})
    assert found.ledger.round(1)["bytes_down"] < 1000


def test_arrays_that_join_a_legacy_model_are_compressed():
    def fit(model, *key):
        weights, mean = (
            model[0],
            model[1] if len(model) > 1 else draw(3, shape=(80, 60)),
        )
        return [weights + 0.01 * draw(*key), mean + 0.01 * draw(*key, shape=(80, 60))]

    found = ListApp([draw(0)], fit, average, 4).run("legacy", {})
    assert min(map(found.compute_last_ratio, ("up", "down"))) > 3


@pytest.mark.parametrize(("are_tied", "num_arrays"), [(False, 2), (True, 1)])
def test_the_ledger_counts_equal_arrays_apart_once_they_differ(are_tied, num_arrays):
    def step(model, client, round_):
        return {
            n: x + 0.01 * draw(client, are_tied or ord(n)) for n, x in model.items()
        }

    run = Federation({"a": draw(0), "b": draw(0)}, step).run(2)
    sizes = [row["bytes_up_dense"] for row in run.ledger.rounds()]
    assert sizes == [2 * num_arrays * draw(0).nbytes] * 2


def test_serial_numbers_tell_nothing_about_other_clients():
    def list_serials(num_clients):
        run = Federation(sample=lambda _: range(num_clients), num_clients=num_clients)
        requests = run.run(2).requests
        return [requests[round_, 0].request_id[1] for round_ in (1, 2)]

    few = list_serials(2)
    assert few == list_serials(3)
    assert few[0] < few[1]


def test_a_client_without_a_learning_rate_is_told_no_other():
    class OwnRates(FedAvg):
        def configure_train(self, server_round, arrays, config, grid):
            messages = list(super().configure_train(server_round, arrays, config, grid))
            for message in messages:
                is_idle = message.metadata.dst_node_id == nodes.node_ids[0]
                own = ConfigRecord(
                    {"lr": 0.0 if is_idle and server_round == 2 else 0.37}
                )
                message.content = RecordDict({**message.content, "config": own})
            return messages

    nodes = LoopbackGrid(app_of(lambda x, client: take_step(x, client, 0)), 2)
    requests = record_requests(nodes)
    strategy = Compressed(OwnRates(fraction_evaluate=0.0), seed=0)
    train(strategy, grid=nodes, arrays=record_of(w=draw(0)), num_rounds=3)
    (idle,) = (request for request in requests if request.zero_step)
    assert idle.learning_rate == 1.0
    # Only the other client's update of that round is acknowledged.
    second, third = ({x.applied for x in requests[i : i + 2]} for i in (2, 4))
    assert second & third == {idle.applied}


def hash_model(model):
    return hashlib.sha256(model["w"].tobytes()).digest()


def verify_checksums(failing=(), **options):
    """Return a run whose client 0 trains only exact models, and when it trains."""
    trained = []

    def step(model, client, round_):
        is_exact = hash_model(model) == hash_model(run.models[round_ - 1])
        if client == 0 and (round_ in failing or not is_exact):
            raise ValueError("wrong checksum")
        trained.extend([round_] * (client == 0))
        return take_step(model, client, round_)

    run = Federation(train=step, **options)
    return run, trained


@pytest.mark.parametrize("way", ["Compressed", "grid", "resumed"])
def test_a_single_strict_client_gets_exact_models(way, tmp_path):
    run, trained = verify_checksums()
    path = tmp_path / "run.ckpt" if way == "resumed" else None
    if path:
        run.run(4, checkpoint=path)
    run.run(9, over_grid=way == "grid", resume=path)
    assert trained == [3, 4, 5, 6, 8, 9]


def test_the_step_ahead_alone_can_make_a_model_approximate():
    run, trained = verify_checksums()
    run.run(6, downlink=None)
    assert trained == [1, 4, 5, 6]


def test_exact_models_stop_if_they_do_not_help():
    run, _ = verify_checksums(failing=range(1, 6))
    run.run(5)
    assert run.list_rounds(lambda request: "ahead" not in request.feedback) == [3]


def test_a_single_strict_client_of_the_legacy_api_gets_exact_models():
    trained, models = [], [draw(0)]

    def fit(model, client, round_):
        if client == 0 and not np.array_equal(model[0], models[-1]):
            raise ValueError("wrong checksum")
        trained.extend([round_] * (client == 0))
        return [model[0] + 0.01 * draw(client, round_)]

    class Tolerant(ListApp):
        def _step(self, replies, round_):
            models.extend(average(self._model, replies, round_))
            return models[-1:]

    Tolerant([draw(0)], fit, num_rounds=7).run("legacy", {})
    assert trained == [3, 4, 5, 6]


def test_the_savings_return_after_two_separate_failures_of_all_clients():
    def step(model, client, round_):
        if round_ in {1, 7}:
            raise ValueError("the data are being updated")
        return take_step(model, client, round_)

    ledger = Federation(train=step).run(20).ledger
    calm = Federation().run(20).ledger
    assert ledger.round(20)["bytes_down"] < 1.5 * calm.round(20)["bytes_down"]


@pytest.mark.parametrize(
    ("base", "settings", "expected"),
    [
        (Krum, {}, "plain"),
        (Krum, {"feedback": "ef"}, "ef"),
        (Krum, {"uplink": "topk(fraction=0.1)"}, "ef"),
        (Krum, {"preset": "compact"}, "ef"),
        (FedMedian, {}, "ef"),
    ],
)
def test_the_default_feedback_of_robust_strategies(base, settings, expected):
    run = Federation(base=base).run(1, **settings)
    assert run.requests[1, 0].feedback.startswith(expected)


def test_krum_resumes_with_the_error_feedback_of_an_earlier_default(tmp_path):
    path = tmp_path / "run.ckpt"
    run = Federation(base=Krum).run(1, feedback="ef", checkpoint=path)
    assert run.run(2, resume=path).requests[2, 0].feedback.startswith("ef")
