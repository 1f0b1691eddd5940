"""The compressed downlink on a network without faults."""

import numpy as np
import pytest
from flwr.app import Array, ArrayRecord, Message, RecordDict
from flwr.common.serde import recorddict_to_proto
from flwr.serverapp.strategy import FedAdam, FedAvg, FedMedian, Strategy

from fl_lowrank.errors import SettingError
from fl_lowrank.strategies import Compressed
from fl_lowrank.tools.testing import LoopbackGrid
from tests.support.downlink_runs import (
    DOWNLINK,
    UPLINK,
    compress,
    run,
)
from tests.support.small_runs import (
    DIM,
    NUM_NODES,
    distance,
    fedavg_by_hand,
    initial_arrays,
    quadratic_app,
    train,
)


@pytest.mark.parametrize(
    "downlink",
    [DOWNLINK, "*: dither(nmse=0.2)", "*: topk(fraction=0.3) >> natural()", "sign()"],
)
@pytest.mark.parametrize(
    ("fraction", "replays"), [(1.0, False), (0.25, False), (0.25, True)]
)
def test_server_and_clients_hold_identical_references(
    downlink: str, fraction: float, *, replays: bool
) -> None:
    inner = FedAvg(
        fraction_train=fraction,
        fraction_evaluate=fraction,
        min_train_nodes=1,
        min_evaluate_nodes=1,
    )
    _, grid = run(compress(inner, downlink, replays=replays), 12)
    assert len(grid.trained) == 12 * NUM_NODES * fraction
    assert NUM_NODES <= grid.count_uncompressed() <= 2 * NUM_NODES
    assert sum(len(sent.links) for sent in grid.broadcasts) > 0
    assert (sum(bool(sent.rest) for sent in grid.broadcasts) > 0) == replays
    assert len({sent.reference for sent in grid.broadcasts}) > 3


@pytest.mark.parametrize(
    ("feedback", "memory"), [("ef", "sum"), ("ef21", "sum"), ("ef21", "per-node")]
)
def test_training_converges_as_with_an_uncompressed_downlink(
    feedback: str, memory: str
) -> None:
    strategy = Compressed(
        FedAvg(), "identity()", feedback, downlink=DOWNLINK, memory=memory, seed=0
    )
    arrays, *_ = run(strategy, 12)
    expected = fedavg_by_hand(400, range(NUM_NODES))
    error = np.linalg.norm(arrays["w"].numpy() - expected) / np.linalg.norm(expected)
    # The reference model approaches the global model as training converges.
    plain = np.linalg.norm(fedavg_by_hand(12, range(NUM_NODES)) - expected)
    assert error <= 1e-3 + 2.0 * plain / np.linalg.norm(expected)


def test_received_model_is_close_to_the_global_model() -> None:
    """The compressor's guarantee bounds the error, relative to the delta."""
    models: list[np.ndarray] = []

    def record_model(server_round: int, arrays: ArrayRecord) -> None:
        models.append(arrays["w"].numpy())

    inner = FedAvg(fraction_train=0.5, fraction_evaluate=0.0)
    strategy = compress(inner)
    _, grid = run(strategy, 12, evaluate_fn=record_model)
    given = [g["w"] for g in grid.trained]
    assert len(given) == 24
    errors = [
        np.linalg.norm(models[i // 2] - w) / np.linalg.norm(models[i // 2] - models[0])
        for i, w in enumerate(given)
        if i >= 2
    ]
    assert 0.0 < max(errors) <= np.sqrt(1 / 9) * 1.0001


@pytest.mark.parametrize(
    "downlink", [None, "identity()", "*.bias: exact(); *: exact()"]
)
def test_messages_are_unchanged_without_downlink_compression(
    downlink: str | None,
) -> None:
    seen: list[list[bytes]] = [[], []]
    models = []
    for messages, options in zip(seen, ({}, {"downlink": downlink}), strict=True):
        strategy = Compressed(
            FedAvg(fraction_train=0.5), UPLINK, "ef(ahead=0)", seed=0, **options
        )
        grid = LoopbackGrid(quadratic_app(), NUM_NODES)

        def record(message: Message, messages: list[bytes] = messages) -> None:
            arrays = RecordDict(dict(message.content.array_records))
            content = recorddict_to_proto(arrays).SerializeToString(deterministic=True)
            messages.append(content)

        grid.on_request = record
        arrays = initial_arrays(buffers=True)
        models.append(train(strategy, grid=grid, arrays=arrays, num_rounds=4).arrays)
    assert seen[0] == seen[1]
    assert len(seen[0]) == NUM_NODES + 4 * (2 + 4)
    assert models[0]["w"].data == models[1]["w"].data
    assert strategy.downlink is None


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ({"downlink": "randk(fraction=0.1)"}, r"downlink cannot use .* would grow"),
        ({"downlink": "md_greedy(fraction=0.1)"}, "no data"),
        ({"downlink": DOWNLINK, "uplink": None}, "needs an uplink"),
    ],
)
def test_unusable_downlink_settings_are_rejected(
    options: dict[str, str], reason: str
) -> None:
    grid = LoopbackGrid(quadratic_app(), NUM_NODES)
    with pytest.raises(SettingError, match=reason):
        train(Compressed(FedAvg(), seed=0, **({"uplink": UPLINK} | options)), grid=grid)
    assert not grid.events


@pytest.mark.parametrize(
    "inner", [lambda: FedAdam(eta=0.2), FedMedian], ids=["fedadam", "fedmedian"]
)
def test_server_applies_updates_to_the_global_model(inner: type[Strategy]) -> None:
    """The result is the same with and without downlink compression."""
    found = []
    for downlink in (None, DOWNLINK):
        strategy = Compressed(inner(), "identity()", "plain", downlink=downlink, seed=0)
        found.append(train(strategy, num_rounds=12).arrays)
    assert distance(*found) <= 0.05


@pytest.mark.parametrize("dtype", [np.float16, np.float64])
def test_downlink_supports_float16_and_float64(dtype: type[np.floating]) -> None:
    arrays = ArrayRecord({"w": Array(np.zeros(DIM, dtype))})
    strategy = Compressed(FedAvg(), "identity()", downlink=DOWNLINK, seed=0)
    found, grid = run(strategy, 12, arrays=arrays)
    assert grid.count_uncompressed() == NUM_NODES
    assert found["w"].dtype == np.dtype(dtype).name
    expected = fedavg_by_hand(12, range(NUM_NODES))
    error = np.linalg.norm(found["w"].numpy() - expected)
    assert error <= 0.05 * np.linalg.norm(expected)
