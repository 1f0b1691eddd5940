"""`Compressed`, `CompressedGrid` and the legacy API treat the same settings alike."""

import logging
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from threading import Barrier

import numpy as np
import pytest
from flwr.app import ArrayRecord, ConfigRecord, Message, RecordDict
from flwr.server import strategy as legacy_strategies
from flwr.serverapp import strategy as strategies

from fl_lowrank import defaults
from fl_lowrank.errors import CompressionError
from fl_lowrank.parsing.scheduled import parse_scheduled
from fl_lowrank.strategies import Compressed, CompressedGrid
from fl_lowrank.tools.testing import LoopbackGrid
from tests.support import legacy_runs as legacy
from tests.support.downlink_runs import downlink_of
from tests.support.small_runs import (
    app_of,
    record_of,
    record_requests,
    train,
)

FRONT_ENDS = "strategy", "grid", "legacy"


def shrink(arrays, partition):
    return {name: (0.9 + 0.01 * partition) * x for name, x in arrays.items()}


def create_strategy(module, kind, **options):
    if kind == "momentum":
        return module.FedAvgM(server_momentum=0.9, **options)
    strategy = module.FedAvg(**options)
    if kind == "clipping":
        return module.DifferentialPrivacyClientSideFixedClipping(strategy, 0.0, 1.0, 3)
    return strategy


def run_front_end(front_end, kind, settings):
    """Train for two rounds, and return the run."""
    if front_end == "legacy":
        inner = create_strategy(legacy_strategies, kind, **legacy.options())
        wrapper = Compressed(inner, **settings)
        legacy.train(wrapper, legacy.wrapped(), 2)
        return wrapper._current_run
    inner = create_strategy(strategies, kind, fraction_evaluate=0.0)
    grid = LoopbackGrid(app_of(shrink), 3)
    initial = ArrayRecord(legacy.initial_model())
    if front_end == "grid":
        grid = CompressedGrid(grid, strategy=inner, **settings)
        inner.start(grid, initial, 2)
        return grid._run
    wrapper = Compressed(inner, **settings)
    wrapper.start(grid, initial, 2)
    return wrapper._current_run


def describe_outcome(front_end, kind, settings, caplog):
    """Return the refusal, or else what was resolved and logged."""
    caplog.clear()
    try:
        with caplog.at_level(logging.INFO, "flwr"):
            run = run_front_end(front_end, kind, settings)
    except CompressionError as error:
        return str(error).replace("CompressedGrid", "Compressed")
    # These fields say how a front end passes replies to its strategy.
    resolved = replace(run.settings, who="", linear=False, memory="sum")
    lines = [line for line in caplog.messages if "this run uses" in line]
    return (
        resolved.with_uplink(metrics_only=False),
        str(run.state.feedback_state.feedback),
        [line.partition(": ")[2] for line in lines],
    )


@pytest.mark.parametrize(
    ("kind", "settings", "expected"),
    [
        ("mean", {}, "ef"),
        ("mean", {"preset": "compact", "replays": "on", "max_norm": "5"}, "ef"),
        ("momentum", {}, "ef"),
        ("clipping", {}, "ef"),
        ("clipping", {"feedback": "ef21"}, "relies on client-side clipping"),
        ("clipping", {"uplink": "randk(fraction=0.1)"}, "ef"),
        ("mean", {"preset": "tiny"}, "found 'tiny'"),
        ("mean", {"uplink": None, "downlink": True}, "needs an uplink"),
    ],
)
def test_all_front_ends_resolve_refuse_and_log_alike(kind, settings, expected, caplog):
    first, *others = (describe_outcome(f, kind, settings, caplog) for f in FRONT_ENDS)
    assert others == [first, first]
    if isinstance(first, str):
        assert expected in first
    else:
        _, feedback, lines = first
        assert feedback.partition("(")[0] == expected
        assert not lines


@pytest.mark.parametrize("preset", defaults.PRESETS.values())
def test_an_explicit_spec_string_holds_even_if_it_equals_a_default(preset):
    weights = legacy.initial_model()
    with_variates = ArrayRecord(weights + [np.zeros_like(x) for x in weights])

    def resolve(**settings):
        strategy = Compressed(strategies.FedAvg(fraction_evaluate=0.0), **settings)
        grid = LoopbackGrid(app_of(shrink), 2)
        requests = record_requests(grid)
        train(strategy, grid=grid, arrays=with_variates)
        assert requests[-1].default_nmse == 0.0
        return requests[-1].codec, str(downlink_of(strategy).requirements.spec)

    assert resolve() == (defaults.PRECISE_UPLINK, defaults.PRECISE_DOWNLINK)
    written = parse_scheduled(preset.uplink).at(2), preset.downlink
    assert resolve(**preset._asdict()) == written


def test_each_site_may_have_its_own_thread(tmp_path):
    """All threads must wait for their replies at once, or the barrier breaks."""
    barrier = Barrier(4, timeout=60)

    class Waiting(LoopbackGrid):
        def send_and_receive(self, messages, *, timeout=None):
            if messages[0].content.array_records:
                barrier.wait()
            return super().send_and_receive(messages)

    raw = Waiting(app_of(shrink), 4)
    grid = CompressedGrid(raw, checkpoint=tmp_path / "run")
    initial = legacy.initial_model()[0]

    def serve(node):
        arrays = record_of(w=initial)
        for round_ in range(1, 6):
            config = ConfigRecord({"server-round": round_})
            content = RecordDict({"arrays": arrays, "config": config})
            (reply,) = grid.send_and_receive([Message(content, node, "train")])
            arrays = reply.content["arrays"]
        return np.linalg.norm(arrays["w"].numpy()) / np.linalg.norm(initial)

    with ThreadPoolExecutor(4) as pool:
        factors = list(pool.map(serve, raw.node_ids))
    assert factors == pytest.approx([(0.9 + 0.01 * i) ** 5 for i in range(4)], rel=0.02)
