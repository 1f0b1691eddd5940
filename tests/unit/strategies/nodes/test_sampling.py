"""Client sampling is reproducible from the seed, and its waits are bounded."""

import random
import time
from collections import Counter
from typing import Any

import numpy as np
import pytest
from flwr.app import Array, ArrayRecord, Context, Message, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.clients import CompressionMod
from fl_lowrank.errors import ProtocolError
from fl_lowrank.flower.internals import Mod
from fl_lowrank.rng import stream
from fl_lowrank.strategies import Compressed
from fl_lowrank.strategies.nodes.registration import Registrar
from fl_lowrank.strategies.nodes.registry import ClientRegistry
from fl_lowrank.strategies.nodes.sampling import OrderedGrid
from fl_lowrank.tools.testing import LoopbackGrid, RandomFaults
from tests.support.small_runs import DIM, initial_arrays, quadratic_app, train

NUM_NODES = 12
UPLINK = "topk(fraction=0.2) >> natural_stochastic()"


def sampled(strategy: Compressed) -> list[tuple[int, str, str]]:
    return [
        (e.round, e.purpose, e.client)
        for e in strategy.ledger.entries
        if e.direction == "down"
    ]


def run(
    *, seed: int = 5, grid_seed: int = 0, state: int = 0, fraction: float = 0.5
) -> tuple[Compressed, bytes]:
    strategy = Compressed(
        FedAvg(fraction_train=fraction, fraction_evaluate=0.25), UPLINK, seed=seed
    )
    grid = LoopbackGrid(quadratic_app(), NUM_NODES, seed=grid_seed)
    random.seed(state)
    result = strategy.start(grid, initial_arrays(), num_rounds=4)
    return strategy, result.arrays["w"].data


def test_sampling_depends_on_the_seed_but_not_on_node_ids() -> None:
    first, model = run()
    again, same_model = run(grid_seed=77, state=99)
    assert sampled(first) == sampled(again)
    assert model == same_model  # including random compression and summation order
    other, other_model = run(seed=6)
    assert sampled(first) != sampled(other)
    assert model != other_model


def test_the_order_of_arrival_does_not_matter() -> None:
    models = set()
    for faults in (None, RandomFaults(seed=1), RandomFaults(seed=2)):
        grid = LoopbackGrid(quadratic_app(), NUM_NODES, faults=faults)
        arrays = ArrayRecord({"w": Array(np.zeros(DIM))})  # float64 exposes sum order
        result = Compressed(FedAvg(), "identity()", seed=0).start(grid, arrays)
        models.add(result.arrays["w"].data)
    assert len(models) == 1


def test_each_round_samples_the_requested_fraction() -> None:
    strategy, _ = run()
    counts = Counter((r, p) for r, p, _ in sampled(strategy))
    assert counts == {(r, "train"): 6 for r in range(1, 5)} | {
        (r, "evaluate"): 3 for r in range(1, 5)
    }
    chosen = {
        r: frozenset(c for r_, p, c in sampled(strategy) if (r_, p) == (r, "train"))
        for r in range(1, 5)
    }
    assert len(set(chosen.values())) > 1
    assert len(frozenset().union(*chosen.values())) > 6


def test_global_random_state_is_unchanged() -> None:
    random.seed(42)
    before = random.getstate()
    grid = LoopbackGrid(quadratic_app(), 4)
    Compressed(FedAvg(fraction_train=0.5), UPLINK, seed=0).start(grid, initial_arrays())
    assert random.getstate() == before


def test_the_global_random_state_is_restored_after_an_error() -> None:
    class Failing(FedAvg):
        def configure_train(self, *args: object) -> object:
            random.random()
            raise RuntimeError("no")

    before = random.getstate()
    grid = LoopbackGrid(quadratic_app(), NUM_NODES)
    with pytest.raises(RuntimeError, match="no"):
        Compressed(Failing(), UPLINK, seed=0).start(grid, initial_arrays())
    assert random.getstate() == before


def test_waiting_for_nodes_ends_with_an_error() -> None:
    strategy = Compressed(
        FedAvg(min_available_nodes=5), UPLINK, node_timeout=0.6, seed=0
    )
    begin = time.monotonic()
    text = r"waited 1 s for enough nodes to connect, found 4; .*min_available_nodes"
    with pytest.raises(ProtocolError, match=text):
        train(strategy, num_nodes=4)
    assert time.monotonic() - begin < 30.0


def test_waiting_ends_when_enough_nodes_have_connected() -> None:
    strategy = Compressed(
        FedAvg(min_available_nodes=4), UPLINK, node_timeout=60.0, seed=0
    )
    grid = LoopbackGrid(quadratic_app(), 4)
    grid.offline.add(grid.node_ids[3])
    calls = iter(range(100))

    class Joining(LoopbackGrid):
        def get_node_ids(self) -> list[int]:
            if next(calls) == 2:
                self.offline.clear()
            return super().get_node_ids()

    grid.__class__ = Joining
    train(strategy, grid=grid, num_rounds=1)
    assert strategy.ledger.round(1)["num_replies"] == 3  # before the fourth node joined
    clients = {c for _, purpose, c in sampled(strategy) if purpose == "evaluate"}
    assert "partition-3" in clients


def test_a_node_that_hangs_leaves_time_for_the_others() -> None:
    """Registration may use only a part of ``node_timeout``."""
    timeouts: list[float | None] = []

    class RecordingGrid(LoopbackGrid):
        def send_and_receive(self, messages: object, **options: object) -> object:
            timeouts.append(options["timeout"])
            return super().send_and_receive(messages, **options)

    grid = RecordingGrid(quadratic_app(), 4)
    strategy = Compressed(FedAvg(), UPLINK, node_timeout=100.0, seed=0)
    train(strategy, grid=grid, num_rounds=1, timeout=300.0)
    assert timeouts == [25.0, 300.0, 300.0]


def test_evaluate_only_app_registers_with_evaluate_messages() -> None:
    app = ClientApp(mods=[CompressionMod()])
    app.evaluate()(lambda message, _: message)
    grid = LoopbackGrid(app, 3)
    ordered = OrderedGrid(grid, Registrar(ClientRegistry()), bytes(16), 10.0)
    messages = ordered.configure_messages(
        lambda nodes: [
            Message(RecordDict(), node, "evaluate") for node in nodes.get_node_ids()
        ],
        stream(0),
    )
    assert [m.metadata.dst_node_id for m in messages] == grid.node_ids
    assert ordered.get_node_ids() == grid.node_ids


class NamedActionFedAvg(FedAvg):
    """Sends messages to a named action: ``@app.train("fit")``."""

    def configure_train(self, *args: Any) -> list[Message]:
        return [
            Message(m.content, m.metadata.dst_node_id, "train.fit")
            for m in super().configure_train(*args)
        ]


def named_action_app(mods: list[Mod]) -> ClientApp:
    app, plain = ClientApp(mods=mods), quadratic_app([])

    @app.train("fit")
    def fit(message: Message, context: Context) -> Message:
        message.metadata.message_type = "train"
        return plain(message, context)

    return app


def test_strategy_may_use_a_custom_message_type() -> None:
    options = {"fraction_train": 0.5, "fraction_evaluate": 0.0}
    models, samples = set(), []
    for seed in (0, 1):
        strategy = Compressed(NamedActionFedAvg(**options), UPLINK, seed=0)
        grid = LoopbackGrid(named_action_app([CompressionMod()]), NUM_NODES, seed=seed)
        models.add(strategy.start(grid, initial_arrays(), 2).arrays["w"].data)
        samples.append(sampled(strategy))
        assert [r["num_replies"] for r in strategy.ledger.rounds()] == [6] * 2
    assert len(models) == 1
    assert samples[0] == samples[1]


def test_a_custom_message_type_without_the_mod_raises() -> None:
    strategy = Compressed(NamedActionFedAvg(fraction_evaluate=0.0), UPLINK, seed=0)
    with pytest.raises(ProtocolError, match="none of 4 nodes registered"):
        train(strategy, named_action_app([]))


def test_pull_messages_accepts_the_arguments_of_all_flower_versions() -> None:
    grid = LoopbackGrid(quadratic_app(), 3)
    ordered = OrderedGrid(grid, Registrar(ClientRegistry()), bytes(16), 10.0)
    requests = [
        Message(RecordDict({"arrays": initial_arrays()}), node, "evaluate")
        for node in grid.node_ids
    ]
    first, second, _ = ordered.push_messages(requests)
    assert len(list(ordered.pull_messages([first]))) == 1
    assert len(list(ordered.pull_messages(reply_to_message_ids=[first, second]))) == 1
    assert len(list(ordered.pull_messages())) == 1


def test_draws_of_another_thread_during_registration_do_not_change_the_sample() -> None:
    class StartingRay(LoopbackGrid):
        def send_and_receive(self, messages, **options):
            random.randint(10_000, 65_535)
            return super().send_and_receive(messages, **options)

    samples = []
    for kind in LoopbackGrid, StartingRay:
        strategy = Compressed(
            FedAvg(fraction_train=0.25, fraction_evaluate=0.0), seed=0
        )
        train(strategy, grid=kind(quadratic_app(), 12), num_rounds=1)
        samples.append(set(strategy.ledger.clients))
    assert samples[0] == samples[1]
