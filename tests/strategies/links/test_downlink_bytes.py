"""The size of the compressed downlink, and its accounting in the ledger."""

from __future__ import annotations

import pytest
from flwr.app import Message
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.strategies import Compressed
from fl_lowrank.tools.testing import LoopbackGrid
from tests.strategies.federation import (
    DIM,
    NUM_NODES,
    initial_arrays,
    quadratic_app,
    train,
)
from tests.strategies.links.downlink_oracle import broadcast_in, downlink_of
from tests.strategies.links.federation import DOWNLINK, UPLINK, grid_with_oracle, run


class StartingTogether(FedAvg):
    """Sends the first model to all clients, so that they share a reference."""

    def configure_train(self, server_round, arrays, config, grid):
        self.min_train_nodes = len(grid.get_node_ids()) if server_round == 1 else 2
        return super().configure_train(server_round, arrays, config, grid)


def test_no_delta_is_sent_for_training_after_evaluation() -> None:
    grid, _ = grid_with_oracle()
    sizes: list[tuple[str, int, int]] = []
    observe = grid.on_request

    def record(message: Message) -> None:
        assert observe is not None
        observe(message)
        sent = broadcast_in(message)
        if sent is not None:
            size = len(sent.rest) + sum(len(k.data) for k in sent.links)
            sizes.append((message.metadata.message_type, sent.is_uncompressed, size))

    grid.on_request = record
    strategy = Compressed(FedAvg(), UPLINK, "ef(ahead=0)", downlink=DOWNLINK)
    arrays = initial_arrays(buffers=True)
    train(strategy, grid=grid, arrays=arrays, num_rounds=5)
    trains = [s for s in sizes if s[0] == "train"]
    evaluates = [s for s in sizes if s[0] == "evaluate"]
    assert [s[1:] for s in trains] == [(True, 0)] * 4 + [(False, 0)] * 16
    assert all(not whole and size > 0 for _, whole, size in evaluates)
    assert len(evaluates) == 20


@pytest.mark.slow
def test_catch_up_deltas_at_most_double_the_downlink() -> None:
    """With 10% of 20 clients per round, the reference model must advance rarely."""
    inner = StartingTogether(fraction_train=0.1, fraction_evaluate=0.0)
    strategy = Compressed(
        inner, UPLINK, "ef(ahead=0)", downlink="*: uniform(bits=3, block=256)"
    )
    catching_up = current = 0
    grid, oracle = grid_with_oracle(20)
    observe = grid.on_request

    def record(message: Message) -> None:
        nonlocal catching_up, current
        assert observe is not None
        observe(message)
        sent = broadcast_in(message)
        if sent is None or sent.is_uncompressed:
            return
        sizes = [len(k.data) for k in sent.links] + [len(sent.rest)] * bool(sent.rest)
        current += sizes[-1]
        catching_up += sum(sizes[:-1])

    grid.on_request = record
    train(strategy, grid=grid, arrays=initial_arrays(buffers=True), num_rounds=100)
    assert 20 <= oracle.counts["whole"] <= 40
    assert 0.4 * current < catching_up <= current


@pytest.mark.slow
def test_long_absent_client_receives_the_uncompressed_model() -> None:
    """The stored deltas never exceed the size of the model."""
    largest = 0
    strategy = Compressed(
        StartingTogether(fraction_train=0.25, fraction_evaluate=0.0),
        UPLINK,
        "ef(ahead=0)",
        downlink="*: uniform(bits=8, block=32)",
    )
    grid, oracle = grid_with_oracle(8)
    observe = grid.on_request

    def record(message: Message) -> None:
        nonlocal largest
        assert observe is not None
        observe(message)
        sent = broadcast_in(message)
        if sent is not None:
            largest = max(largest, sum(len(k.data) for k in sent.links))

    grid.on_request = record
    train(strategy, grid=grid, arrays=initial_arrays(buffers=True), num_rounds=40)
    assert oracle.counts["whole"] > 8
    assert 0 < largest <= 4 * DIM
    oracle.check_server(downlink_of(strategy))


@pytest.mark.slow
def test_delta_larger_than_the_model_is_replaced_by_the_model() -> None:
    """While a schedule is at ``identity()``, clients receive the exact model."""
    text = "steps(identity(), at=4, then=ecsq(nmse=0.1))"
    strategy = Compressed(FedAvg(), UPLINK, "ef(ahead=0)", downlink=text)
    _, oracle, _ = run(strategy, 6)
    plain = Compressed(FedAvg(), UPLINK, "ef(ahead=0)")
    grid = LoopbackGrid(quadratic_app(), NUM_NODES)
    given: list[bytes] = []

    def record(message: Message) -> None:
        if message.metadata.message_type == "train" and message.content.array_records:
            given.append(message.content["arrays"]["w"].numpy().tobytes())

    grid.on_request = record
    train(plain, grid=grid, arrays=initial_arrays(buffers=True), num_rounds=6)
    ours = [g["w"].tobytes() for _, g in oracle.trained]
    assert ours[:12] == given[:12]
    assert ours[12:] != given[12:]
    assert oracle.counts["whole"] == 4 * 3  # three models for each client
