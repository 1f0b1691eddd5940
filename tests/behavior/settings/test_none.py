"""``uplink=None`` equals the plain strategy bit for bit, and only counts the bytes."""

from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest
from flwr.app import ArrayRecord, Message
from flwr.common.serde import recorddict_to_proto
from flwr.serverapp.strategy import FedAdam, FedAvg, Krum, Result, Strategy

from fl_lowrank.errors import SettingError
from fl_lowrank.strategies import Compressed, CompressedGrid, FedBuff
from fl_lowrank.tools.testing import LoopbackGrid
from tests.support.batchnorm import batchnorm_app, batchnorm_arrays
from tests.support.small_runs import OwnLoop, distance, quadratic_app, train

NUM_ROUNDS = 4
STRATEGIES = {"FedAvg": FedAvg, "FedAdam": FedAdam, "Krum": Krum}


def bits(arrays: ArrayRecord) -> dict[str, tuple[str, str, tuple[int, ...], bytes]]:
    return {k: (a.stype, a.dtype, tuple(a.shape), a.data) for k, a in arrays.items()}


def run(
    strategy: Strategy, num_rounds: int = NUM_ROUNDS, **options: object
) -> tuple[Result, LoopbackGrid, list[tuple[int, str, bytes]]]:
    seen: list[tuple[int, str, bytes]] = []

    def record_message(message: Message) -> None:
        content = recorddict_to_proto(message.content).SerializeToString(
            deterministic=True
        )
        metadata = message.metadata
        seen.append((metadata.dst_node_id, metadata.message_type, content))

    grid = LoopbackGrid(batchnorm_app(), 4)
    grid.on_request = record_message
    arrays = batchnorm_arrays()
    result = train(strategy, grid=grid, arrays=arrays, num_rounds=num_rounds, **options)
    return result, grid, seen


@pytest.mark.parametrize("name", STRATEGIES)
def test_uplink_none_equals_the_plain_strategy_bit_for_bit(name: str) -> None:
    make = STRATEGIES[name]
    plain, _, plain_seen = run(make(fraction_train=0.75))
    wrapped = Compressed(make(fraction_train=0.75), uplink=None)
    compressed, grid, seen = run(wrapped)

    assert bits(compressed.arrays) == bits(plain.arrays)
    assert bits(compressed.arrays) != bits(batchnorm_arrays())
    # The clients receive the same messages in the same order: there are no
    # registrations, and no request in the config.
    assert seen == plain_seen
    assert len(seen) == NUM_ROUNDS * (3 + 4)

    bytes_up = {r["round"]: r["bytes_up"] for r in wrapped.ledger.rounds()}
    assert sorted(bytes_up) == [1, 2, 3, 4]
    assert sum(bytes_up.values()) == grid.array_bytes_up > 0
    assert wrapped.ledger.bytes_of(direction="down") == grid.array_bytes_down


def test_metrics_equal_the_plain_metrics_plus_byte_counts() -> None:
    plain, _, _ = run(FedAvg())
    compressed, _, _ = run(Compressed(FedAvg(), uplink=None))
    for round_, metrics in plain.train_metrics_clientapp.items():
        found = dict(compressed.train_metrics_clientapp[round_].items())
        assert {k: found.pop(k) for k in metrics} == dict(metrics.items())
        assert found["bytes_up"] > 0
    assert compressed.evaluate_metrics_clientapp == plain.evaluate_metrics_clientapp
    assert len(plain.evaluate_metrics_clientapp) == NUM_ROUNDS


def test_arrays_that_numpy_cannot_read_pass() -> None:
    """Boosted trees are sent as text in an Array, which must not be deserialized."""
    arrays = batchnorm_arrays()
    for array in arrays.values():
        array.stype = "another"
    grid = LoopbackGrid(quadratic_app(), 4)
    strategy = Compressed(FedAvg(fraction_train=0.0), uplink=None)
    train(strategy, grid=grid, arrays=arrays, num_rounds=1)
    assert strategy.ledger.bytes_of(direction="down") == grid.array_bytes_down > 0


def test_a_custom_loop_is_counted_and_resumes(
    tmp_path: Path,
) -> None:
    plain, _, plain_seen = run(OwnLoop())
    path = tmp_path / "run.ckpt"
    first, grid, seen = run(Compressed(OwnLoop(), None, checkpoint=path), 2)
    assert seen == plain_seen[: len(seen)]
    assert distance(first.arrays, plain.arrays) > 1e-2

    again = Compressed(OwnLoop(), None, checkpoint=path)
    second, grid_again, _ = run(again, 2, resume=path)
    # Clients are sampled in another order, so sums differ in their last bits.
    assert distance(second.arrays, plain.arrays) < 1e-5
    sent = [grid.array_bytes_up, grid_again.array_bytes_up]
    assert again.ledger.bytes_of(direction="up") == sum(sent) > 0


@pytest.mark.parametrize("make", [OwnLoop, partial(FedBuff, 4, 4)])
def test_a_custom_loop_may_run_over_a_compressed_grid(
    make: Callable[[], Strategy],
) -> None:
    grid = CompressedGrid(LoopbackGrid(quadratic_app(), 4), "identity()")
    found = train(Compressed(make(), uplink=None), grid=grid).arrays
    expected = train(make(), grid=LoopbackGrid(quadratic_app(), 4)).arrays
    assert distance(found, expected) < 1e-5


def test_a_grid_without_an_uplink_rejects_moments() -> None:
    grid = LoopbackGrid(quadratic_app(), 4)
    assert CompressedGrid(grid, None).ledger.rounds() == []
    with pytest.raises(SettingError, match=r"^CompressedGrid: moments .*uplink=None"):
        CompressedGrid(grid, None, moments=True)
