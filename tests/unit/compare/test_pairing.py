"""Clients that run in turn and with seeds behave like those of a deployment."""

import random
import time

import numpy as np
import pytest
from flwr.app import ArrayRecord, ConfigRecord, Error, Message, MetricRecord, RecordDict
from flwr.client import NumPyClient
from flwr.clientapp import ClientApp
from flwr.common import Parameters
from flwr.server import Server, ServerConfig, SimpleClientManager
from flwr.server import strategy as legacy
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.clients import CompressionMod
from fl_lowrank.clients import overrides as client_overrides
from fl_lowrank.compare.record import DEFAULTS
from fl_lowrank.compare.running.grid import PairedGrid
from fl_lowrank.compare.running.legacy import run_server
from fl_lowrank.compare.running.pairing import Pairing
from fl_lowrank.strategies import Compressed, CompressedGrid
from fl_lowrank.strategies import overrides as server_overrides
from tests.support.clock import Clock
from tests.support.compared_app import Client, answer, create_model
from tests.support.small_runs import app_of, record_of


def create_messages(grid):
    arrays = ArrayRecord(create_model())
    return [
        Message(RecordDict({"arrays": arrays}), node, "train")
        for node in grid.get_node_ids()
    ]


@pytest.fixture
def answer_slowly(monkeypatch):
    """Return a client that takes five minutes on a virtual clock."""
    clock = Clock(monkeypatch)

    def answer_slowly(message, context):
        clock.advance(300)
        return answer(message, context)

    return answer_slowly


@pytest.mark.parametrize("form", ["strategy", "send", "push"])
def test_waiting_for_a_turn_does_not_use_up_the_timeout(form, answer_slowly):
    with Pairing({"preset": "default"}, 0) as pairing:
        grid = pairing.connect(answer_slowly, 6)
        if form == "strategy":
            FedAvg(1, 0).start(grid, ArrayRecord(create_model()), 1, timeout=900)
        elif form == "send":
            grid = CompressedGrid(grid)
            replies = grid.send_and_receive(create_messages(grid), timeout=900)
            assert [reply.has_error() for reply in replies] == [False] * 6
        else:
            deadline = time.monotonic() + 900
            ids = grid.push_messages(create_messages(grid))
            assert time.monotonic() < deadline
            assert len(grid.pull_messages(ids)) == 6
    record = pairing.record
    assert (len(record.list_participants()), record.failures, record.num_rejected) == (
        6,
        [],
        0,
    )


@pytest.mark.parametrize("settings", [None, {}, DEFAULTS, {"uplink": "f16()"}])
def test_only_the_plain_run_shares_personal_arrays(settings, caplog):
    app = app_of(lambda arrays, _: {k: x + 1 for k, x in arrays.items()}, mods=[])
    model = record_of(**{name: create_model()[0] for name in ("body", "neck", "head")})
    other = Compressed(FedAvg(), personal="head")
    with Pairing(settings, 0) as pairing:
        strategy = Compressed(FedAvg(1, 0), uplink=other.uplink, personal="neck")
        result = strategy.start(pairing.connect(app, 2), model, 2)
    moved = [
        k
        for k, x in model.items()
        if not np.allclose(result.arrays[k].numpy(), x.numpy())
    ]
    assert moved == (list(model) if settings is None else ["body"])
    assert "no effect" not in caplog.text


@pytest.mark.parametrize("preset", ["default", "precise"])
def test_a_reused_uplink_counts_as_the_default_only_if_it_is(preset):
    uplink = Compressed(FedAvg(), preset=preset).uplink
    with Pairing(None, 0) as pairing:
        Compressed(FedAvg(), uplink=uplink)
    assert (pairing.record.own_settings == DEFAULTS) == (preset == "default")


def test_a_client_that_is_too_slow_by_itself_is_late(answer_slowly):
    with Pairing(None, 0) as pairing:
        grid = pairing.connect(answer_slowly, 1)
        assert grid.send_and_receive(create_messages(grid), timeout=200) == []
    assert "timeout" in pairing.record.failures[0]


class OwnLoop(FedAvg):
    def start(self, grid, initial_arrays):
        for round_ in (1, 2):
            messages = self.configure_train(
                round_, initial_arrays, ConfigRecord(), grid
            )
            self.aggregate_train(round_, grid.send_and_receive(messages, timeout=200))


class OwnTimeout(FedAvg):
    def start(self, grid, initial_arrays):
        return super().start(grid, initial_arrays, 2, timeout=200)


@pytest.mark.parametrize("settings", [None, {"preset": "default"}])
@pytest.mark.parametrize("form", ["flower", "own start", "own loop", "grid", "legacy"])
def test_every_run_drops_the_client_that_exceeds_the_timeout(
    form, settings, monkeypatch
):
    clock = Clock(monkeypatch)
    aggregated = []

    def fit(self, parameters, config):
        clock.advance(300 if self.index == 0 else 150)
        return [parameters[0] / 2], 1, {}

    def aggregate(self, round_, replies, *failures):
        aggregated.append(len(list(replies)))
        return None, {} if failures else None

    monkeypatch.setattr(Client, "fit", fit)
    monkeypatch.setattr(FedAvg, "aggregate_train", aggregate)
    monkeypatch.setattr(legacy.FedAvg, "aggregate_fit", aggregate)
    arrays = ArrayRecord(create_model())
    with Pairing(settings, 0) as pairing:
        app = answer
        if form == "legacy":
            app = ClientApp(lambda context: Client(context).to_client())
        grid = pairing.connect(app, 3)
        if form == "legacy":
            strategy = legacy.FedAvg(fraction_evaluate=0)
            run_server(grid, {"strategy": strategy, "config": ServerConfig(2, 200)})
        elif form in ("flower", "grid"):
            if form == "grid":
                grid = CompressedGrid(grid)
            FedAvg(1, 0).start(grid, arrays, 2, timeout=200)
        else:
            (OwnTimeout if form == "own start" else OwnLoop)(1, 0).start(grid, arrays)
    assert aggregated == [2, 2]
    late = [call.key for call in pairing.record.calls if call.failure]
    assert late == [(1, 0, "train"), (2, 0, "train")]


def test_a_request_that_is_sent_again_keeps_its_round_and_timeout():
    reasons = ["CompressionMod: no reference"]

    def refuse_once(message, context):
        if reasons:
            return Message(Error(0, reasons.pop()), reply_to=message)
        return answer(message, context)

    with Pairing(None, 0) as pairing:
        grid = pairing.connect(refuse_once, 1)
        for timeout in (60, 0, 60):
            assert grid.send_and_receive(create_messages(grid), timeout=timeout)
    assert [call.round for call in pairing.record.calls] == [1, 1, 2]


def test_unseeded_generators_are_paired_but_differ_between_clients():
    draws = []

    def draw(message, context):
        random.seed(42)
        draws.append(np.random.default_rng().random())
        return answer(message, context)

    for _ in range(2):
        with Pairing(None, 0) as pairing:
            grid = pairing.connect(draw, 3)
            grid.send_and_receive(create_messages(grid))
    assert draws[:3] == draws[3:]
    assert len(set(draws)) == 3


def test_the_servers_metrics_survive_an_early_stop():
    def evaluate(round_, arrays):
        if round_ == 2:
            raise StopIteration
        return MetricRecord({"loss": 5 - round_})

    app = ClientApp()
    app.train()(answer)
    with Pairing({}, 0) as pairing, pytest.raises(StopIteration):
        FedAvg(fraction_evaluate=0).start(
            pairing.connect(app, 2), ArrayRecord(create_model()), evaluate_fn=evaluate
        )
    assert pairing.record.curves["server loss"] == {0: 5, 1: 4}


@pytest.mark.parametrize("has_mod", [False, True])
@pytest.mark.parametrize("seeds_calls", [False, True])
def test_the_mods_call_of_get_parameters_shifts_no_seed(has_mod, seeds_calls):
    models = [create_model() for _ in range(2)]
    asked = []

    class Site(NumPyClient):
        def __init__(self, context):
            self.index = context.node_config["partition-id"]
            self.generator = np.random.default_rng()

        def get_parameters(self, config):
            asked.append(pairing.record.num_rounds)
            return models[self.index]

        def fit(self, parameters, config):
            return parameters, 1, {"draw": self.generator.random()}

    draws = []
    for settings in (None, {}):
        mods = [CompressionMod(initial_arrays=True)] if has_mod else []
        app = ClientApp(lambda context: Site(context).to_client(), mods=mods)
        with Pairing(settings, 0) as pairing:
            clients = pairing.wrap_clients(
                app, adds_mod=not has_mod, seeds_calls=seeds_calls
            )
            grid = PairedGrid(clients, 2, pairing.recorder)
            run_server(grid, {"config": ServerConfig(2)})
        draws.append(pairing.record.curves["train draw"])
    # Flower asks one client in each run, and only a mod that opts in asks again.
    assert (len(asked) > 2) == has_mod
    assert (1 in asked) == has_mod  # within a training request
    assert draws[0] == draws[1]


def test_the_overrides_end_with_a_failed_run():
    before = server_overrides.active, client_overrides.active
    with pytest.raises(StopIteration), Pairing({}, 0):
        raise StopIteration
    assert (server_overrides.active, client_overrides.active) == before


class Renaming(Compressed):
    def evaluate(self, server_round, parameters):
        return 2.0, {"own": 3.0}


@pytest.mark.parametrize(
    ("cls", "expected"),
    [
        (Compressed, {"server loss": {0: 1.0}}),
        (Renaming, {"server loss": {0: 2.0}, "server own": {0: 3.0}}),
    ],
)
def test_a_legacy_wrapper_is_observed_without_a_change_to_its_class(cls, expected):
    strategy = cls(legacy.FedAvg(evaluate_fn=lambda *arguments: (1.0, {})))
    members = dict(vars(type(strategy)))
    with Pairing({}, 0) as pairing:
        server = Server(client_manager=SimpleClientManager(), strategy=strategy)
        server.strategy.evaluate(0, Parameters([], "numpy.ndarray"))
        assert vars(type(strategy)) == members
    assert pairing.record.curves == expected


@pytest.mark.parametrize("settings", [None, DEFAULTS])
@pytest.mark.parametrize("wrap", [lambda x: x, Compressed], ids=["bare", "compressed"])
def test_a_metric_named_like_one_of_the_ledger_is_kept(settings, wrap):
    class Counting(FedAvg):
        def aggregate_train(self, server_round, replies):
            arrays, metrics = super().aggregate_train(server_round, replies)
            metrics["round"] = 10 * server_round
            return arrays, metrics

    def evaluate(number, arrays):
        return MetricRecord({"dropped": 0.5})

    with Pairing(settings, 0) as pairing:
        grid, arrays = pairing.connect(answer, 2), ArrayRecord(create_model())
        wrap(Counting(1, 0)).start(grid, arrays, 2, evaluate_fn=evaluate)
    assert pairing.record.reported == {
        "train round": {1: 10, 2: 20},
        "server dropped": {0: 0.5, 1: 0.5, 2: 0.5},
    }
