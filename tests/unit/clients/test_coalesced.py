"""Which clients support coalesced messages, and how they reply to them."""

import numpy as np
from flwr.app import Array, ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.clientapp.mod import message_size_mod

from fl_lowrank.capabilities import Capabilities
from fl_lowrank.clients import CompressionMod, ConsensusMod
from fl_lowrank.flower.coalescing import KEY, coalesce, is_coalesced, separate
from fl_lowrank.flower.internals import Mod
from fl_lowrank.research.consensus import CONSENSUS_KEY
from fl_lowrank.strategies.nodes.registration import Registrar
from fl_lowrank.strategies.nodes.registry import ClientRegistry
from fl_lowrank.tools.testing import LoopbackGrid
from fl_lowrank.wire.requests import REFUSAL_KEY, REQUEST_KEY


def app_with(*mods: Mod) -> ClientApp:
    app = ClientApp(mods=list(mods))

    @app.train()
    def train(message: Message, context: Context) -> Message:
        del context
        found = sum(float(a.numpy().sum()) for a in message.content["arrays"].values())
        metrics = MetricRecord({"sum": found})
        content = RecordDict({"arrays": message.content["arrays"], "m": metrics})
        return Message(content, reply_to=message)

    return app


def capabilities_of(app: ClientApp, key: str = REQUEST_KEY) -> Capabilities:
    registry = ClientRegistry("test")
    (node,) = Registrar(registry, key=key).refresh(LoopbackGrid(app, 1), bytes(16), 1.0)
    return registry.capabilities(node)


def reads_coalesced(app: ClientApp, key: str = REQUEST_KEY) -> bool:
    return capabilities_of(app, key).coalesced


def test_coalescing_requires_a_library_mod_to_be_first() -> None:
    assert reads_coalesced(app_with(CompressionMod(), message_size_mod))
    assert not reads_coalesced(app_with(message_size_mod, CompressionMod()))
    both = app_with(CompressionMod(), ConsensusMod())
    assert reads_coalesced(both)
    assert reads_coalesced(both, CONSENSUS_KEY)


def test_mod_on_a_single_function_does_not_enable_coalescing() -> None:
    app = ClientApp()

    @app.train(mods=[CompressionMod()])
    def train(message: Message, context: Context) -> Message:
        raise AssertionError

    assert not reads_coalesced(app)


def ask(app: ClientApp, content: RecordDict) -> Message:
    grid = LoopbackGrid(app, 1)
    (reply,) = grid.send_and_receive([Message(content, grid.node_ids[0], "train")])
    return reply


def model() -> RecordDict:
    arrays = {str(i): Array(np.full(5, i, np.float32)) for i in range(4)}
    return RecordDict({"arrays": ArrayRecord(arrays)})


def test_reply_is_coalesced_if_the_request_is() -> None:
    app = app_with(CompressionMod(), ConsensusMod())
    plain, coalesced = ask(app, model()), ask(app, coalesce(model()))
    assert not is_coalesced(plain.content)
    assert is_coalesced(coalesced.content)
    assert separate(coalesced.content) == plain.content
    assert plain.content["m"] == {"sum": 30.0}


def test_corrupted_coalesced_request_is_rejected() -> None:
    content = coalesce(model())
    data = content[KEY]["0:"]
    assert isinstance(data, bytes)
    content[KEY]["0:"] = data[:-1]
    (record,) = ask(app_with(CompressionMod()), content).content.config_records.values()
    assert "CompressionMod: message: the checksum" in str(record[REFUSAL_KEY])
