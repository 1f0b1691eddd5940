"""In a large simulation, a few representative nodes register on behalf of all."""

from collections import Counter

import numpy as np
import pytest
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.clients import CompressionMod
from fl_lowrank.errors import ProtocolError
from fl_lowrank.flower.internals import ClientAppCallable
from fl_lowrank.strategies import Compressed, FedBuff
from fl_lowrank.strategies.nodes.registration import Registrar
from fl_lowrank.strategies.nodes.registry import ClientRegistry
from fl_lowrank.strategies.nodes.simulated import (
    NUM_REPRESENTATIVES,
    nodes_by_partition,
)
from fl_lowrank.tools.testing import LoopbackGrid

NUM_NODES = 150
FID = bytes(16)


def make_app(trained: list[int], without_mod: int = -1) -> ClientApp:
    """Return an app that lists the partitions that train; one may lack the mod."""
    compress = CompressionMod()

    def mod(msg: Message, context: Context, call_next: ClientAppCallable) -> Message:
        if context.node_config["partition-id"] == without_mod:
            raise RuntimeError("no mod")
        return compress(msg, context, call_next)

    app = ClientApp(mods=[compress if without_mod < 0 else mod])

    @app.train()
    def train(msg: Message, context: Context) -> Message:
        trained.append(int(context.node_config["partition-id"]))
        (x,) = msg.content.array_records["arrays"].to_numpy_ndarrays()
        arrays = ArrayRecord([x + np.float32(trained[-1])])
        metrics = MetricRecord({"num-examples": 1})
        return Message(RecordDict({"arrays": arrays, "m": metrics}), reply_to=msg)

    return app


def count_requests(grid: LoopbackGrid) -> Counter[int]:
    return Counter(m.node_id for m in grid.messages if m.direction == "down")


@pytest.mark.parametrize("asynchronous", [False, True])
def test_the_same_clients_train_as_when_all_register(asynchronous: bool) -> None:
    runs = []
    for node_configs in (None, [{}] * NUM_NODES):  # with configs, each node is asked
        trained: list[int] = []
        grid = LoopbackGrid(make_app(trained), NUM_NODES, node_configs=node_configs)
        inner = FedAvg(fraction_train=0.02, fraction_evaluate=0.0)
        if asynchronous:
            inner = FedBuff(3, 3, fraction_evaluate=0.0)
        initial = ArrayRecord([np.ones(8, np.float32)])
        result = Compressed(inner, seed=1).start(grid, initial, num_rounds=3)
        num_registrations = count_requests(grid).total() - len(trained)
        runs.append((num_registrations, trained, result.arrays["0"].data))
    few, everyone = runs
    assert (few[0], everyone[0]) == (NUM_REPRESENTATIVES, NUM_NODES)
    assert len(few[1]) >= 9
    assert few[1:] == everyone[1:]


def test_all_nodes_register_if_not_listed_in_partition_order() -> None:
    grid = LoopbackGrid(make_app([]), NUM_NODES)
    by_partition = list(grid.node_ids)
    grid.node_ids.reverse()
    assert Registrar(ClientRegistry()).refresh(grid, FID, 10) == by_partition
    assert count_requests(grid) == dict.fromkeys(by_partition, 1)


def test_all_nodes_are_asked_once_if_they_differ() -> None:
    grid = LoopbackGrid(make_app([], without_mod=0), NUM_NODES)
    assert Registrar(ClientRegistry()).refresh(grid, FID, 10) == grid.node_ids[1:]
    assert count_requests(grid) == dict.fromkeys(grid.node_ids, 1)


def test_registration_without_waiting_also_asks_few_nodes() -> None:
    grid, registrar = LoopbackGrid(make_app([]), NUM_NODES), Registrar(ClientRegistry())
    registrar.available_nodes(grid, FID, 10)
    assert registrar.available_nodes(grid, FID, 10) == grid.node_ids
    assert count_requests(grid).total() == NUM_REPRESENTATIVES


def test_a_missing_mod_is_reported_after_few_requests() -> None:
    grid = LoopbackGrid(ClientApp(), NUM_NODES)
    with pytest.raises(ProtocolError, match="none of 150 nodes registered"):
        Registrar(ClientRegistry()).refresh(grid, FID, 10)
    assert count_requests(grid).total() == NUM_REPRESENTATIVES


def test_flower_lists_simulated_nodes_in_the_order_of_their_partitions() -> None:
    pytest.importorskip("flwr.superlink.grid.inmemory_grid", reason="older Flower")
    from flwr.server.superlink.fleet.vce.vce_api import _register_nodes
    from flwr.server.superlink.linkstate import LinkStateFactory
    from flwr.supercore.constant import FLWR_IN_MEMORY_DB_NAME
    from flwr.supercore.object_store import ObjectStoreFactory
    from flwr.superlink.federation import NoOpFederationManager
    from flwr.superlink.grid.inmemory_grid import InMemoryGrid

    factory = LinkStateFactory(
        FLWR_IN_MEMORY_DB_NAME, NoOpFederationManager(), ObjectStoreFactory()
    )
    partitions = _register_nodes(NUM_NODES, factory)
    nodes = nodes_by_partition(InMemoryGrid(factory))
    assert [partitions[node] for node in nodes] == list(range(NUM_NODES))


def test_an_error_before_a_registration_does_not_end_the_inference(monkeypatch) -> None:
    monkeypatch.setattr("fl_lowrank.strategies.nodes.registry.RETRY_SECONDS", 0.0)
    compress, is_starting = CompressionMod(), [True]

    def mod(msg: Message, context: Context, call_next: ClientAppCallable) -> Message:
        if is_starting[0]:
            raise RuntimeError("not ready")
        return compress(msg, context, call_next)

    app = ClientApp(mods=[mod])
    app.train()(lambda message, context: message)
    grid, registrar = LoopbackGrid(app, NUM_NODES), Registrar(ClientRegistry())
    with pytest.raises(ProtocolError):
        registrar.refresh(grid, FID, 10)
    is_starting[0] = False
    assert registrar.refresh(grid, FID, 10) == grid.node_ids
    assert len(count_requests(grid)) == NUM_REPRESENTATIVES
