"""When the downlink is compressed by default, and with which settings."""

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from flwr.app import ArrayRecord
from flwr.serverapp.strategy import FedAdagrad, FedAvg, FedAvgM, FedYogi

from fl_lowrank.defaults import (
    DEFAULT_DOWNLINK,
    DEFAULT_UPLINK,
    MOMENTUM_DOWNLINK,
    MOMENTUM_UPLINK,
    PRESETS,
)
from fl_lowrank.strategies import Compressed, CompressedGrid, DiLoCo
from fl_lowrank.tools.testing import LoopbackGrid
from tests.support.small_runs import NUM_NODES, Arrays, app_of, record_of, train

COMPACT = PRESETS["compact"]
WITH_MOMENTUM = partial(FedAvgM, server_momentum=0.9)
TARGET = np.random.default_rng(0).normal(size=10_000).astype(np.float32)


def step(arrays: Arrays, partition: int) -> Arrays:
    return {"w": arrays["w"] + (TARGET[: len(arrays["w"])] - arrays["w"]) / 4}


def initial_model(size: int) -> ArrayRecord:
    return record_of(w=np.random.default_rng(1).normal(size=size).astype(np.float32))


def downlink_fraction(strategy: Compressed, last: int = 0) -> float:
    """Return sent over dense downlink bytes, in the ``last`` rounds or in all."""
    rounds = strategy.ledger.rounds()[-last:]
    sent, dense = (
        sum(r[k] for r in rounds) for k in ("bytes_down", "bytes_down_dense")
    )
    return float(sent / dense)


@pytest.mark.parametrize(
    ("size", "settings", "is_whole"),
    [
        pytest.param(10_000, {}, False, id="default"),
        (10_000, {"uplink": "identity()"}, True),
        (10_000, {"uplink": None}, True),
        (10_000, {"downlink": None}, True),
        (1_000, {}, True),
        (10_000, {"uplink": "identity()", "downlink": True}, False),
    ],
)
def test_downlink_is_compressed_by_default_if_the_uplink_is(
    size: int, settings: dict[str, Any], is_whole: bool
) -> None:
    strategy = Compressed(FedAvg(fraction_evaluate=0.0), seed=0, **settings)
    train(strategy, app_of(step), arrays=initial_model(size), num_rounds=4, num_nodes=2)
    assert (
        downlink_fraction(strategy) >= 1.0
        if is_whole
        else downlink_fraction(strategy) < 0.3
    )


@pytest.mark.parametrize(
    ("inner", "settings", "uplink", "downlink"),
    [
        (FedAvg, {}, DEFAULT_UPLINK, DEFAULT_DOWNLINK),
        (FedAvgM, {}, DEFAULT_UPLINK, DEFAULT_DOWNLINK),  # its momentum defaults to 0
        (WITH_MOMENTUM, {}, MOMENTUM_UPLINK, MOMENTUM_DOWNLINK),
        (FedAdagrad, {}, MOMENTUM_UPLINK, MOMENTUM_DOWNLINK),
        (FedYogi, {}, MOMENTUM_UPLINK, MOMENTUM_DOWNLINK),
        (DiLoCo, {}, MOMENTUM_UPLINK, MOMENTUM_DOWNLINK),
        (WITH_MOMENTUM, {"uplink": "topk(k=9)"}, "topk(k=9)", MOMENTUM_DOWNLINK),
        (FedAvg, {"feedback": "plain"}, MOMENTUM_UPLINK, DEFAULT_DOWNLINK),
        (FedAvg, {"feedback": "w: plain; *: ef"}, MOMENTUM_UPLINK, DEFAULT_DOWNLINK),
        (FedAvg, {"feedback": "ef21"}, DEFAULT_UPLINK, DEFAULT_DOWNLINK),
        (FedAvg, {"preset": "compact"}, COMPACT.uplink, COMPACT.downlink),
        (FedYogi, {"preset": "compact"}, MOMENTUM_UPLINK, MOMENTUM_DOWNLINK),
        (FedAvg, {"preset": "compact", "uplink": "f16()"}, "f16()", COMPACT.downlink),
    ],
)
def test_preset_strategy_and_feedback_select_the_compressors(
    inner: Callable[[], FedAvg], settings: dict[str, Any], uplink: str, downlink: str
) -> None:
    strategy = Compressed(inner(), seed=0, **settings)
    assert (str(strategy.uplink.codec), str(strategy.downlink)) == (uplink, downlink)


def test_downlink_spec_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    strategy = Compressed(FedAvg(fraction_evaluate=0.0), seed=0)
    caplog.set_level("INFO", "flwr")
    strategy.summary()
    for size in (300_000, 30_000, 30):
        arrays = record_of(w=np.zeros(size, np.float32))
        train(
            strategy, app_of(lambda x, _: x), arrays=arrays, num_rounds=1, num_nodes=2
        )
    found = [line.partition("Downlink: ")[2] for line in caplog.messages]
    expected = ['preset "default"'] * 3 + ["uncompressed"]
    assert list(filter(None, found)) == expected


def test_custom_loops_compress_the_downlink() -> None:
    grid = CompressedGrid(LoopbackGrid(app_of(step), NUM_NODES))
    inner = FedAvg(fraction_evaluate=0.0)
    inner.start(grid, initial_model(10_000), num_rounds=4)
    assert grid.ledger.bytes_of(direction="down") < 0.3 * 4 * NUM_NODES * TARGET.nbytes


def test_resumed_run_keeps_an_uncompressed_downlink(
    tmp_path: Path,
) -> None:
    """Runs of earlier releases had one. An explicit ``downlink`` still overrides it."""
    path, grid = tmp_path / "checkpoint", LoopbackGrid(app_of(step), 2)
    found = []
    for num_rounds, settings in enumerate(
        ({"downlink": None}, {}, {"downlink": True}), 2
    ):
        inner = FedAvg(fraction_evaluate=0.0)
        strategy = Compressed(inner, checkpoint=path, seed=0, **settings)
        resume = path if found else None
        arrays = initial_model(10_000)
        train(strategy, grid=grid, arrays=arrays, num_rounds=num_rounds, resume=resume)
        found.append(downlink_fraction(strategy, last=1))
    assert found[1] >= 1.0 > found[2]
