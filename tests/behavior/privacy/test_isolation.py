"""No client can decode a model that was meant for others; the setting ``replays``."""

import logging

import numpy as np
import pytest
import torch
from flwr.app import ConfigRecord, Message, RecordDict
from flwr.common import FitIns, ndarrays_to_parameters
from flwr.serverapp.strategy import (
    FedAvg,
)

from fl_lowrank.clients import CompressionMod
from fl_lowrank.downlink.delta import apply_delta
from fl_lowrank.downlink.message import Broadcast
from fl_lowrank.errors import SettingError
from fl_lowrank.legacy import wire
from fl_lowrank.strategies import Compressed, CompressedGrid
from fl_lowrank.strategies.messaging.restarts import RestartTracker
from fl_lowrank.tools.testing import LoopbackGrid
from fl_lowrank.wire.payloads import layout_of
from fl_lowrank.wire.requests import REQUEST_KEY
from tests.support import legacy_runs as legacy
from tests.support.downlink_network import Network, measure_nmse, normal, train_model
from tests.support.downlink_runs import broadcast_in, downlink_of, inner
from tests.support.small_runs import app_of, record_of, train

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
@pytest.mark.parametrize("settings", [{}, {"replays": True}])
def test_groups_that_alternate_stay_apart_unless_replays_are_declared(
    front_end, settings, monkeypatch
):
    if settings:  # unrelated models look like a restart, after which no client joins
        monkeypatch.setattr(RestartTracker, "restarts", lambda *_: False)
    received = [[] for _ in range(6)]
    if front_end == "legacy":
        run_legacy_api(received, downlink=SPEC, **settings)
    else:
        run_message_api(front_end, received, downlink=SPEC, **settings)
    assert all(received)
    nearest = min(
        measure_nmse(model, torch.from_numpy(get_model(2 if client < 3 else 1)))
        for client, broadcasts in enumerate(received)
        for model in decode_all(broadcasts)
    )
    assert nearest < 0.01 if settings else nearest > 1.0


@pytest.mark.parametrize("replays", [False, True])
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


def test_a_resume_with_replays_does_not_replay_earlier_models(tmp_path):
    network = Network(SPEC, 3, replays=False)
    network.send(train_model(0), 0, "abc")
    network.send(train_model(1), 1, "ab")
    network.server.replays = True
    network.restart(tmp_path / "run")
    network.send(train_model(2), 2, "abcd")
    assert [len(network.messages[client].links) for client in "cd"] == [1, 1]


@pytest.mark.parametrize(
    ("settings", "expected"),
    [({}, False), ({"replays": "on"}, True), ({"replays": "false"}, False)],
)
def test_replays_need_a_declaration(settings, expected):
    strategy = Compressed(FedAvg(), **settings)
    train(strategy)
    assert downlink_of(strategy).replays is expected
    strategy = Compressed(legacy.fedavg(), **settings)
    legacy.train(strategy, legacy.wrapped(), 2)
    assert downlink_of(strategy).replays is expected


@pytest.mark.parametrize(
    ("value", "words"),
    [("sometimes", "true or false"), ("auto", "replays=False or replays=True")],
)
def test_another_value_is_refused(value, words):
    with pytest.raises(SettingError, match=words):
        Compressed(FedAvg(), replays=value)


@pytest.mark.parametrize(
    ("fraction", "replays", "count"),
    [(0.8, False, 1), (0.8, True, 0), (1, False, 0)],
)
def test_the_log_names_the_setting_if_encodings_are_many(
    fraction, replays, count, caplog
):
    app = app_of(lambda arrays, i: {"w": arrays["w"] + 0.01 * np.roll(arrays["w"], i)})
    strategy = Compressed(inner(fraction), replays=replays)
    with caplog.at_level(logging.INFO, "flwr"):
        train(
            strategy, app, num_nodes=20, num_rounds=8, arrays=record_of(w=get_model(1))
        )
    assert caplog.text.count("replays=True. Never use") == count
