"""The records of an app stay as they were, and so does a message that is sent again."""

import numpy as np
import pytest
from flwr.app import ConfigRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.clients import CompressionMod
from fl_lowrank.strategies import Compressed, CompressedGrid, FedBuff
from fl_lowrank.tools.testing import LoopbackGrid
from fl_lowrank.wire.requests import GRADIENTS_KEY
from tests.support import legacy_runs as legacy
from tests.support.fleet import WEIGHTS, create_messages
from tests.support.record_watch import RecordWatch, take_snapshot
from tests.support.small_runs import app_of, record_of

NUM_ROUNDS = 3
#: Without a compressed downlink, the app gets the very records of the message.
DOWNLINKS = pytest.mark.parametrize("downlink", ["auto", None])


def take_step(arrays, partition):
    return {"w": 0.7 * arrays["w"] + 0.3 * legacy.target_of(partition)[0]}


def create_strategy(watch, base, *arguments):
    """Return a strategy that keeps all that it sends, receives and returns."""

    def keep_messages(messages):
        messages = list(messages)
        for message in messages:
            message.content.setdefault("notes", MetricRecord({"losses": [0.5]}))
            watch.keep("sent by the strategy", message.content)
        return messages

    def keep_replies(contents, weight_key):
        for content in contents:
            watch.keep("received by the strategy", content)
        watch.keep("returned by the strategy", metrics := MetricRecord({"loss": 1.0}))
        return metrics

    class Keeping(base):  # Flower writes the round into the config that it gets
        def configure_train(self, round_, arrays, config, grid):
            config = ConfigRecord({**config})
            return keep_messages(super().configure_train(round_, arrays, config, grid))

        def configure_evaluate(self, round_, arrays, config, grid):
            config = ConfigRecord({**config})
            messages = super().configure_evaluate(round_, arrays, config, grid)
            return keep_messages(messages)

    return Keeping(
        *arguments,
        train_metrics_aggr_fn=keep_replies,
        evaluate_metrics_aggr_fn=keep_replies,
    )


@pytest.fixture(params=["simulated", "deployed"])
def _both_runtimes(request, monkeypatch):
    """A deployed server coalesces its messages, and lets clients cache the model."""
    if request.param == "deployed":
        for module in "nodes.coalescing", "running.run":
            name = f"fl_lowrank.strategies.{module}.is_deployed"
            monkeypatch.setattr(name, lambda: True)


@pytest.mark.usefixtures("_both_runtimes")
@DOWNLINKS
@pytest.mark.parametrize("front_end", ["Compressed", "CompressedGrid", "FedBuff"])
def test_no_record_of_the_message_api_changes(front_end, downlink):
    watch = RecordWatch()
    app = app_of(take_step, [watch.outer_mod, CompressionMod(), watch.inner_mod])
    grid = LoopbackGrid(app, 2, raise_errors=True)
    if front_end == "FedBuff":
        strategy = create_strategy(watch, FedBuff, 2, 2)
    else:
        strategy = create_strategy(watch, FedAvg)
    if front_end == "CompressedGrid":
        grid = CompressedGrid(grid, downlink=downlink)
    else:
        strategy = Compressed(strategy, downlink=downlink, seed=0)

    config = ConfigRecord({"lr": 0.1, "layers": [1, 2]})
    watch.keep("config", config)
    strategy.start(
        grid,
        record_of(w=WEIGHTS),
        NUM_ROUNDS,
        train_config=config,
        evaluate_config=config,
        evaluate_fn=lambda _, arrays: watch.keep("global model", arrays),
    )
    watch.check()
    assert watch.changed == []
    assert watch.labels.count("returned by a client") >= 2 * 2 * NUM_ROUNDS


def test_the_count_of_gradients_is_added_to_a_copy_of_the_metrics():
    watch = RecordWatch()
    mod = CompressionMod(gradient=lambda model, *_: {"w": model["w"]})
    nodes = LoopbackGrid(
        app_of(take_step, [mod, watch.inner_mod]), 1, raise_errors=True
    )
    grid = CompressedGrid(nodes, "md_greedy(fraction=0.1)")
    (reply,) = grid.send_and_receive(create_messages(nodes.node_ids, 1))
    watch.check()
    assert reply.content["metrics"][GRADIENTS_KEY] > 0
    assert watch.changed == []


def test_an_app_may_reply_with_the_state_of_its_context():
    app, states = ClientApp(mods=[CompressionMod()]), []

    @app.train()
    def train(message, context):
        states.append(list(context.state.get("arrays", ())))
        context.state["arrays"] = record_of(**take_step({"w": WEIGHTS}, 0))
        context.state["metrics"] = MetricRecord({"num-examples": 1})
        return Message(context.state, reply_to=message)

    grid = CompressedGrid(LoopbackGrid(app, 1, raise_errors=True))
    for round_ in 1, 2:
        (reply,) = grid.send_and_receive(create_messages(grid.get_node_ids(), round_))
        assert set(reply.content) == {"arrays", "metrics"}
    assert states == [[], ["w"]]


def test_no_two_replies_share_an_array():
    """A loop may assign to the data of a reply's array, for example to clip it."""
    app = app_of(lambda arrays, client: arrays | take_step(arrays, client))
    grid = CompressedGrid(LoopbackGrid(app, 2), personal="head")
    model = record_of(w=WEIGHTS, frozen=WEIGHTS[::-1], head=WEIGHTS[:4])
    content = RecordDict({"arrays": model})
    messages = [Message(content, node, "train") for node in grid.get_node_ids()]
    first, second = (m.content["arrays"] for m in grid.send_and_receive(messages))
    expected = take_snapshot(model)
    for name in model:
        first[name].data = record_of(w=0 * first[name].numpy())["w"].data
        assert not first[name].numpy().any()
        assert second[name].numpy().any()
    assert take_snapshot(model) == expected


@pytest.mark.parametrize("style", ["waiting", "polling"])
def test_a_second_message_holds_what_the_first_held(style):
    received = []

    def record_content(message, context, call_next):
        received.append(RecordDict({**message.content}))
        return call_next(message, context)

    nodes = LoopbackGrid(app_of(take_step, [CompressionMod(), record_content]), 1)
    grid = CompressedGrid(nodes, downlink="f16()")
    grid.send_and_receive(create_messages(nodes.node_ids, 1))
    nodes.forget(nodes.node_ids[0])
    (message,) = create_messages(nodes.node_ids, 2)
    content = message.content
    content["config"]["layers"] = [1, 2]
    content["notes"] = MetricRecord({"epoch": 3, "losses": [0.5]})
    model = content["arrays"]["w"].numpy()
    expected = {key: take_snapshot(content[key]) for key in ("config", "notes")}

    def change_records(_):
        """Change the records as soon as the first message has left."""
        content["arrays"]["w"].data = record_of(w=0 * model)["w"].data
        content["config"]["layers"].append(3)
        content["config"]["server-round"] = content["notes"]["epoch"] = -1
        content["notes"]["losses"].append(0.25)
        content["more"] = ConfigRecord()

    nodes.on_request, exchange = change_records, nodes.exchange
    if style == "waiting":
        grid.send_and_receive([message])
    else:
        grid.pull_messages(grid.push_messages([message]))
    assert nodes.exchange == exchange + 2
    _, second = received
    np.testing.assert_allclose(second.pop("arrays")["w"].numpy(), model, atol=0.01)
    assert {key: take_snapshot(record) for key, record in second.items()} == expected
