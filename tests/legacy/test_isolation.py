"""No client can decode a model that was meant for others; the setting ``replays``."""

from __future__ import annotations

import logging
from functools import wraps

import numpy as np
import pytest
import torch
from flwr.app import ConfigRecord, Message, RecordDict
from flwr.common import FitIns, ndarrays_to_parameters
from flwr.server import Server, SimpleClientManager
from flwr.serverapp.strategy import (
    DifferentialPrivacyServerSideFixedClipping,
    FedAdam,
    FedAvg,
)

from fl_lowrank.clients import CompressionMod
from fl_lowrank.downlink.delta import apply_delta
from fl_lowrank.downlink.message import Broadcast
from fl_lowrank.errors import SettingError
from fl_lowrank.legacy import wire
from fl_lowrank.strategies import Compressed, CompressedGrid, DiLoCo, FedBuff
from fl_lowrank.tools.testing import LoopbackGrid
from fl_lowrank.wire.payloads import layout_of
from fl_lowrank.wire.requests import REQUEST_KEY
from tests.support import legacy_runs as legacy
from tests.support.downlink_network import Network, measure_nmse, normal, train_model
from tests.support.downlink_runs import broadcast_in, downlink_of, inner
from tests.support.small_runs import Overriding, OwnLoop, app_of, record_of, train

#: Two groups take turns, each with its own model. Client 5 first appears in round 4.
GROUPS = {1: [0, 1, 2], 2: [3, 4], 3: [0, 1, 2], 4: [3, 4, 5], 5: [0, 1, 2]}
SPEC = "topk(fraction=0.3)"  # without a step, clients would always share references


def get_model(round_):
    return train_model(round_, seed=10 * (round_ % 2))["w"].numpy()


def decode_all(broadcasts):
    """Return every model on the way through the links of a client's messages."""
    zeros = {"w": torch.zeros(80, 60)}
    models = []
    for link in (link for sent in broadcasts for link in sent.links):
        base = {"w": models[-1]} if link.before else zeros
        models.append(apply_delta(base, link.data, layout_of(zeros))["w"])
    return models


def create_message(node, round_, **arrays):
    config = ConfigRecord({"server-round": round_})
    content = RecordDict({"arrays": record_of(**arrays), "config": config})
    return Message(content, node, "train")


def run_message_api(front_end, received, **settings):
    grid = LoopbackGrid(app_of(lambda arrays, _: {"w": 1.01 * arrays["w"]}), 6)

    def record(message):
        if sent := broadcast_in(message):
            received[grid.node_ids.index(message.metadata.dst_node_id)].append(sent)

    class Groups(FedAvg):
        def configure_train(self, round_, *_):
            nodes = [grid.node_ids[i] for i in GROUPS[round_]]
            return [create_message(n, round_, w=get_model(round_)) for n in nodes]

    grid.on_request = record
    strategy = Groups(fraction_evaluate=0.0)
    initial = record_of(w=get_model(1))
    if front_end == "grid":
        strategy.start(CompressedGrid(grid, **settings), initial, len(GROUPS))
    else:
        Compressed(strategy, **settings).start(grid, initial, len(GROUPS))


def run_legacy_api(received, **settings):
    class Client(legacy.Quadratic):
        def fit(self, parameters, config):
            return [1.01 * parameters[0]], 1, {}

    class Groups(legacy.FedAvg):
        def configure_fit(self, server_round, parameters, client_manager):
            ins = FitIns(ndarrays_to_parameters([get_model(server_round)]), {})
            return [(proxies[i], ins) for i in GROUPS[server_round]]

    proxies = legacy.wrapped(Client, 6)
    for proxy, own in zip(proxies, received, strict=True):

        def record(name, ins, own=own):
            if name == "fit":
                _, model = wire.unpack_request(ins.parameters.tensors)
                own.append(Broadcast.unpack(model[REQUEST_KEY].data))

        proxy.on_instruction = record
    initial = ndarrays_to_parameters([get_model(1)])
    strategy = Groups(fraction_evaluate=0.0, initial_parameters=initial)
    legacy.train(Compressed(strategy, **settings), proxies, len(GROUPS))


@pytest.mark.parametrize("front_end", ["strategy", "grid", "legacy"])
@pytest.mark.parametrize("replays", ["auto", True])
@pytest.mark.ci
def test_groups_that_alternate_stay_apart_unless_replays_are_declared(
    front_end, replays
):
    received = [[] for _ in range(6)]
    if front_end == "legacy":
        run_legacy_api(received, downlink=SPEC, replays=replays)
    else:
        run_message_api(front_end, received, downlink=SPEC, replays=replays)
    assert all(received)
    nearest = min(
        measure_nmse(model, torch.from_numpy(get_model(2 if client < 3 else 1)))
        for client, broadcasts in enumerate(received)
        for model in decode_all(broadcasts)
    )
    assert nearest > 1.0 if replays == "auto" else nearest < 0.01


@pytest.mark.parametrize("replays", [False, True])
@pytest.mark.ci
def test_a_link_from_initial_arrays_says_nothing_of_another_head(replays):
    body = normal(200, 100).numpy()
    mod = CompressionMod(initial_arrays={"body": body})

    def send_to_late_client(first_head):
        raw = LoopbackGrid(app_of(lambda arrays, _: arrays, [mod]), 2)
        grid = CompressedGrid(raw, replays=replays)
        first, late = raw.node_ids
        grid.send_and_receive([create_message(first, 1, body=body, head=first_head)])
        seen = []
        raw.on_request = lambda message: seen.append(broadcast_in(message))
        own = {"body": 1.01 * body, "head": normal(10, 100, seed=3).numpy()}
        (reply,) = grid.send_and_receive([create_message(late, 2, **own)])
        assert not reply.has_error()
        return seen[-1]

    one, other = (send_to_late_client(normal(10, 100, seed=s).numpy()) for s in (1, 2))
    assert one == other
    assert len(one.pack()) < body.nbytes / 8


@pytest.mark.ci
def test_a_resume_without_replays_does_not_repeat_an_unconfirmed_replay(tmp_path):
    network = Network(SPEC, 3)
    network.send(train_model(0), 0, "abc")
    network.send(train_model(1), 1, "ab")
    (missed,) = network.messages["a"].links
    network.send(train_model(2), 2, "abc", lose="request")
    assert missed in network.messages["c"].links
    network.server.replays = False
    network.server.stop_replays()
    network.restart(tmp_path / "run")
    network.send(train_model(3), 3, "abc")
    assert [link.before for link in network.messages["c"].links] == [0]
    assert network.messages["a"].links[0].before != 0


@pytest.mark.ci
def test_a_resume_with_replays_does_not_replay_earlier_models(tmp_path):
    network = Network(SPEC, 3, replays=False)
    network.send(train_model(0), 0, "abc")
    network.send(train_model(1), 1, "ab")
    network.server.replays = True
    network.restart(tmp_path / "run")
    network.send(train_model(2), 2, "abcd")
    assert [len(network.messages[client].links) for client in "cd"] == [1, 1]


class Configuring(FedAvg):
    def configure_evaluate(self, *args):
        return super().configure_evaluate(*args)


class ConfiguringBuffer(FedBuff):
    def configure_train(self, *args):
        return super().configure_train(*args)


class ConfiguringWrapper(Compressed):
    def configure_train(self, *args):
        return super().configure_train(*args)


def patch_sampling(strategy):
    method = strategy.configure_train
    strategy.configure_train = wraps(method)(lambda *args: method(*args))
    return strategy


def clip(strategy):
    return DifferentialPrivacyServerSideFixedClipping(strategy, 0.0, 1.0, 4)


@pytest.mark.parametrize(
    ("create", "expected"),
    [
        (lambda: Compressed(FedAvg()), True),
        (lambda: Compressed(FedAdam()), True),
        (lambda: Compressed(DiLoCo()), True),
        (lambda: Compressed(Overriding()), True),
        (lambda: Compressed(clip(FedAvg())), True),
        (lambda: Compressed(FedBuff(2, 2)), True),
        (lambda: Compressed(Configuring(), replays="on"), True),
        (lambda: Compressed(FedAvg(), replays="false"), False),
        (lambda: Compressed(Configuring()), False),
        (lambda: Compressed(clip(Configuring())), False),
        (lambda: Compressed(patch_sampling(FedAvg())), False),
        (lambda: Compressed(OwnLoop()), False),
        (lambda: Compressed(ConfiguringBuffer(2, 2)), False),
        (lambda: ConfiguringWrapper(FedAvg()), False),
    ],
)
@pytest.mark.ci
def test_replays_need_unmodified_sampling_or_a_declaration(create, expected):
    strategy = create()
    train(strategy)
    assert downlink_of(strategy).replays is expected


@pytest.mark.parametrize(("replays", "expected"), [("auto", False), (True, True)])
def test_only_declared_replays_outlast_sampling_by_the_app(replays, expected):
    strategy = Compressed(inner(), downlink=SPEC, replays=replays)
    grid = LoopbackGrid(app_of(lambda arrays, _: {"w": 1.01 * arrays["w"]}), 2)
    result = train(strategy, grid=grid, arrays=record_of(w=get_model(1)))
    assert downlink_of(strategy).replays
    strategy.configure_train(3, result.arrays, ConfigRecord(), grid)
    assert downlink_of(strategy).replays is expected


class CallingItself(legacy.Counting):
    def aggregate_fit(self, server_round, results, failures):
        proxy, result = results[0]
        proxy.fit(FitIns(result.parameters, {}), None, server_round)
        return super().aggregate_fit(server_round, results, failures)


@pytest.mark.parametrize(
    ("create", "options", "expected"),
    [
        (legacy.fedavg, {}, True),
        (legacy.Counting, {}, True),
        pytest.param(CallingItself, {}, False, id="calls a client itself"),
        (legacy.fedavg, {"server_class": type("Own", (Server,), {})}, False),
        (legacy.fedavg, {"manager": type("Own", (SimpleClientManager,), {})()}, False),
    ],
)
@pytest.mark.quick_cases("calls a client itself")
def test_legacy_replays_need_the_server_and_manager_of_flower(
    create, options, expected
):
    strategy = Compressed(create())
    legacy.train(strategy, legacy.wrapped(), 2, **options)
    assert downlink_of(strategy).replays is expected


@pytest.mark.ci
def test_an_unclear_setting_is_refused():
    with pytest.raises(SettingError, match="replays"):
        Compressed(FedAvg(), replays="sometimes")


@pytest.mark.parametrize(
    ("fraction", "replays", "count"),
    [(0.8, "auto", 1), (0.8, False, 0), (1, "auto", 0)],
)
@pytest.mark.ci
def test_the_log_names_the_setting_if_encodings_are_many(
    fraction, replays, count, caplog
):
    app = app_of(lambda arrays, i: {"w": arrays["w"] + 0.01 * np.roll(arrays["w"], i)})
    strategy = Compressed(patch_sampling(inner(fraction)), replays=replays)
    with caplog.at_level(logging.INFO, "flwr"):
        train(
            strategy, app, num_nodes=20, num_rounds=8, arrays=record_of(w=get_model(1))
        )
    assert caplog.text.count("replays=True. Never use") == count
