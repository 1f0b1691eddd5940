"""The fixes that errors and log messages recommend are accepted, and work.

Each case has a mistake, the expected message, and the settings that it recommends.
"""

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import networkx as nx
import numpy as np
import pytest
import torch
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import (
    DifferentialPrivacyClientSideFixedClipping,
    DifferentialPrivacyServerSideFixedClipping,
    FedAvg,
    FedMedian,
    Strategy,
)

from fl_lowrank.clients import CompressionMod
from fl_lowrank.errors import CompressionError, SettingError
from fl_lowrank.model.codec import ModelCodec, layout_of
from fl_lowrank.parsing.scheduled import parse_scheduled
from fl_lowrank.research.averaging import CompressedMean
from fl_lowrank.research.moments.settings import Moments
from fl_lowrank.research.topology import from_networkx
from fl_lowrank.rng import stream
from fl_lowrank.strategies import Compressed, CompressedGrid
from fl_lowrank.tools.testing import LoopbackGrid
from tests.support.small_runs import Arrays, app_of, logged, record_of, train

SHAPE = 60, 50
OPTIMUM = np.random.default_rng(0).normal(size=SHAPE).astype(np.float32)


def step(arrays: Arrays, partition: int) -> Arrays:
    """Move halfway to the optimum."""
    return arrays | {"w": arrays["w"] + (OPTIMUM - arrays["w"]) / 2}


def fedavg() -> Strategy:
    return FedAvg(fraction_evaluate=0.0)


def median() -> Strategy:
    return FedMedian(fraction_evaluate=0.0)


def clipped_by_clients() -> Strategy:
    return DifferentialPrivacyClientSideFixedClipping(fedavg(), 0.0, 100.0, 4)


def clipped_by_server() -> Strategy:
    return DifferentialPrivacyServerSideFixedClipping(fedavg(), 0.0, 100.0, 4)


PLAIN = {"feedback": "plain", "uplink": "identity()"}
EF21 = {"feedback": "ef21", "uplink": "*: topk(fraction=0.5)"}
DIANA = {"feedback": "diana", "uplink": "*: topk(fraction=0.5)"}
RANDOM = {"uplink": "*: randk(fraction=0.5)"}
IDENTITY = {"uplink": "identity()"}

#: The strategy, rejected settings, the error's advice, and the recommended settings.
REJECTED: list[tuple[Callable[[], Strategy], dict[str, Any], str, dict[str, Any]]] = [
    (clipped_by_clients, EF21, 'use feedback="ef"', EF21 | {"feedback": "ef"}),
    (median, EF21, 'use memory="per-node"', EF21 | {"memory": "per-node"}),
    (median, EF21, 'or feedback="ef"', EF21 | {"feedback": "ef"}),
    (clipped_by_server, PLAIN | {"linear": True}, "omit linear=", PLAIN),
    (
        fedavg,
        {"uplink": None, "moments": True},
        'use uplink="identity()"',
        IDENTITY | {"moments": True},
    ),
    (
        fedavg,
        {"uplink": None, "downlink": True},
        'use uplink="identity()"',
        IDENTITY | {"downlink": True},
    ),
    (
        fedavg,
        {"downlink": "*: md_greedy(fraction=0.5)"},
        "use topk",
        {"downlink": "*: topk(fraction=0.5)"},
    ),
    (fedavg, DIANA, "use randk", DIANA | RANDOM),
    (
        fedavg,
        DIANA,
        "natural_stochastic",
        DIANA | {"uplink": "*: natural_stochastic()"},
    ),
    (
        fedavg,
        DIANA,
        "sparse_dithering_unbiased",
        DIANA | {"uplink": "*: sparse_dithering_unbiased()"},
    ),
    (fedavg, DIANA, 'feedback="ef21"', EF21),
    (
        fedavg,
        {"uplink": "*: randk(fraction=0.4)"},
        "write shrunk(inner=...) around it",
        {"uplink": "*: shrunk(inner=randk(fraction=0.4))"},
    ),
    (
        fedavg,
        {"memory_dir": "memories"},
        'requires memory="per-node"',
        {"memory_dir": "memories", "memory": "per-node", "feedback": "ef21"},
    ),
    (
        fedavg,
        {"uplink": "*: f16(); w: identity()"},
        "move it before that rule or remove it",
        {"uplink": "w: identity(); *: f16()"},
    ),
    (fedavg, {"exact": "W"}, "did you mean 'w'?", {"exact": "w"}),
    (fedavg, {"exact": "scale"}, "write 'scale*'", {"exact": "scale*"}),
    (
        fedavg,
        {"feedback": "w: ef21; *: ef"},
        'use it for all arrays instead: feedback="ef21"',
        {"feedback": "ef21"},
    ),
]


@pytest.mark.parametrize(("inner", "wrong", "advice", "right"), REJECTED)
def test_the_settings_that_an_error_recommends_train(
    inner: Callable[[], Strategy],
    wrong: Mapping[str, Any],
    advice: str,
    right: Mapping[str, Any],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Two lossless rounds reach 0.75 of the optimum; allow an NMSE of 0.5 from it."""

    monkeypatch.chdir(tmp_path)

    def run(settings: Mapping[str, Any]) -> np.ndarray:
        strategy = Compressed(inner(), seed=0, **settings)
        arrays = record_of(w=np.zeros(SHAPE, np.float32))
        return train(strategy, app_of(step), arrays=arrays).arrays["w"].numpy()

    with pytest.raises(CompressionError) as error:
        run(wrong)
    assert advice in str(error.value)
    w = run(right)
    assert np.square(w - 0.75 * OPTIMUM).sum() < np.square(0.75 * OPTIMUM).sum() / 2


def noise(partition: int) -> np.ndarray:
    return np.random.default_rng(partition).normal(size=SHAPE).astype(np.float32)


def keeps_a_layer(arrays: Arrays, partition: int) -> Arrays:
    return step(arrays, partition) | {"head": noise(partition)}


def adds_an_array(arrays: Arrays, partition: int) -> Arrays:
    """The array is a third of the reply, so that the uplink saves less than 5x."""
    return step(arrays, partition) | {"more": noise(partition).astype(np.float64)}


SPARSE = "*: topk(fraction=0.01)"
#: The clients' step, the uplink, the logged advice, and the recommended settings.
LOGGED: list[tuple[Callable[[Arrays, int], Arrays], str, str, dict[str, Any]]] = [
    (keeps_a_layer, SPARSE, "list it in personal=[...]", {"personal": ["head"]}),
    (
        adds_an_array,
        SPARSE,
        "a rule in uplink= whose pattern is its name with a trailing * compresses it",
        {"uplink": f"more*: topk(fraction=0.01); {SPARSE}"},
    ),
    (
        keeps_a_layer,
        f"head: topk(fraction=0.01); {SPARSE}",
        "exact=[...] sends it losslessly",
        {"exact": ["head"]},
    ),
    (
        step,
        "waterfill(bytes=200)",
        "waterfill(bytes=200, nmse=0.2) sends more",
        {"uplink": "waterfill(bytes=200, nmse=0.2)"},
    ),
]


@pytest.mark.parametrize(("app", "uplink", "advice", "right"), LOGGED)
def test_the_settings_that_the_log_recommends_have_the_stated_effect(
    app: Callable[[Arrays, int], Arrays],
    uplink: str,
    advice: str,
    right: Mapping[str, Any],
) -> None:
    def run(**settings: Any) -> tuple[str, float, np.ndarray]:
        strategy = Compressed(fedavg(), seed=0, **settings)
        arrays = record_of(w=np.zeros(SHAPE), head=np.ones(SHAPE))
        with logged() as lines:
            result = train(strategy, app_of(app), arrays=arrays, num_rounds=3)
        size = strategy.ledger.rounds()[-1]["bytes_up"]
        return "\n".join(lines), size, result.arrays["head"].numpy()

    log, before, _ = run(uplink=uplink)
    assert advice in log
    log, after, head = run(**{"uplink": uplink} | right)
    assert advice not in log
    if "personal=" in advice or "compresses it" in advice:
        assert after < before / 2
    elif "sends more" in advice:
        assert after > 2 * before
    else:
        means = np.mean([noise(partition) for partition in range(4)], 0)
        np.testing.assert_allclose(head, means, atol=1e-6)


#: An invalid spec string, the error's advice, and the recommended spec string.
SPECS = [
    ("topk()", "write topk(fraction=0.01) or topk(k=100)", "topk(fraction=0.01)"),
    ("topk()", "write topk(fraction=0.01) or topk(k=100)", "topk(k=100)"),
    (
        "top(k=9)",
        "'topk(fraction=0.01) >> natural()'",
        "topk(fraction=0.01) >> natural()",
    ),
    ("threshold()", "write threshold(relative=3.0)", "threshold(relative=3.0)"),
    ("waterfill()", "write waterfill(ratio=0.01)", "waterfill(ratio=0.01)"),
    ("waterfill(nmse=2)", "write nmse=0.1", "waterfill(nmse=0.1)"),
    ("waterfill(ratio=10)", "write ratio=0.1", "waterfill(ratio=0.1)"),
    ("ecsq()", "write ecsq(step=1.0) or ecsq(nmse=0.1)", "ecsq(step=1.0)"),
    ("ecsq()", "write ecsq(step=1.0) or ecsq(nmse=0.1)", "ecsq(nmse=0.1)"),
    ("ecsq(step=1e9)", "try step=1.0", "ecsq(step=1.0)"),
    ("ecsq(nmse=2)", "try nmse=0.1", "ecsq(nmse=0.1)"),
    ("dither(step=0)", "try step=1.0", "dither(step=1.0)"),
    ("eden(bits=99)", "try bits=1", "eden(bits=1)"),
    ("uniform(bits=99)", "try bits=8", "uniform(bits=8)"),
    ("natural_dithering(levels=0)", "try 16", "natural_dithering(levels=16)"),
    ("sparse_dithering(nu=2)", "try nu=0.1", "sparse_dithering(nu=0.1)"),
    (
        "sparse_dithering_unbiased(omega=0)",
        "try omega=0.25",
        "sparse_dithering_unbiased(omega=0.25)",
    ),
    ("spherical(block=1)", "try block=8", "spherical(block=8)"),
    ("tucker()", "write tucker(rank=8) or tucker(accuracy=0.3)", "tucker(rank=8)"),
    ("tucker()", "tucker(accuracy=0.3)", "tucker(accuracy=0.3)"),
    ("sketch(k=9, bits=99)", "try bits=24", "sketch(k=9, bits=24)"),
    ("sketch(k=9, seed=-1)", "try seed=0", "sketch(k=9, seed=0)"),
    (
        "root(f16(), floor=exponential(0, 0.5, rounds=3))",
        "use linear or cosine",
        "root(f16(), floor=linear(0, 0.5, rounds=3))",
    ),
    (
        "root(topk(k=9))",
        "svd(rank=4) >> uniform(bits=8)",
        "root(svd(rank=4) >> uniform(bits=8))",
    ),
    ("root(topk(k=9))", "uniform with at least 4 bits", "root(uniform(bits=4))"),
    ("root(f16(), floor=1)", "try 0.1", "root(f16(), floor=0.1)"),
]


@pytest.mark.parametrize(("wrong", "advice", "right"), SPECS)
def test_the_compressor_that_an_error_recommends_works(
    wrong: str, advice: str, right: str
) -> None:
    with pytest.raises(CompressionError) as error:
        parse_scheduled(wrong)
    assert advice in str(error.value)
    x = {"w": torch.from_numpy(OPTIMUM)}
    codec = ModelCodec(parse_scheduled(right).at(1))
    data, _ = codec.encode(x, {}, stream(0))
    (sent,) = codec.decode(data, layout_of(x)).values()
    assert float((sent * x["w"]).sum()) > 0


def mean_of(
    scale: float = 1.0, compressor: str = "*: f16()", feedback: str = "ef"
) -> None:
    """Average one worker's update twice, and check the direction of the result."""
    update = {"w": scale * torch.from_numpy(OPTIMUM)}
    mean = CompressedMean(update, compressor, feedback, rank=0)
    for _ in range(2):
        found = mean.decode([mean.encode(update)])["w"]
        assert float((found * update["w"]).sum()) > 0


def importance(compressor: str) -> None:
    layout = layout_of({"w": torch.from_numpy(OPTIMUM)})
    assert ModelCodec(compressor).importance(layout)


WEIGHTED = nx.Graph()
WEIGHTED.add_weighted_edges_from([(0, 1, 1.0), (1, 2, 0.5)])

#: An invalid call, the error's advice, and the recommended call.
CALLS: list[tuple[Callable[[], object], str, Callable[[], object]]] = [
    (
        lambda: mean_of(compressor="*: md_greedy(k=9)"),
        "use topk",
        lambda: mean_of(compressor="*: topk(k=9)"),
    ),
    (
        lambda: mean_of(1e6, "*: topk(k=9)", "ef(precision=float16)"),
        "use precision=bfloat16, or omit precision",
        lambda: mean_of(1e6, "*: topk(k=9)", "ef(precision=bfloat16)"),
    ),
    (
        lambda: mean_of(1e6, "*: topk(k=9)", "ef(precision=float16)"),
        "use precision=bfloat16, or omit precision",
        lambda: mean_of(1e6, "*: topk(k=9)", "ef"),
    ),
    (
        lambda: importance("*: rotated(inner=md_greedy(k=9))"),
        "use md_... itself",
        lambda: importance("*: md_greedy(k=9)"),
    ),
    (
        lambda: importance("*: rotated(inner=md_greedy(k=9))"),
        "or on the left of >>",
        lambda: importance("*: md_greedy(k=9) >> natural()"),
    ),
    (
        lambda: ModelCodec("topk(k=linear(9, 1, rounds=3))"),
        "use parse_scheduled(text).at(round)",
        lambda: ModelCodec(parse_scheduled("topk(k=linear(9, 1, rounds=3))").at(1)),
    ),
    (
        lambda: from_networkx(WEIGHTED),
        "remove the weights with from_networkx(nx.Graph(graph.edges()))",
        lambda: from_networkx(nx.Graph(WEIGHTED.edges())),
    ),
]


@pytest.mark.parametrize(("wrong", "advice", "right"), CALLS)
def test_the_call_that_an_error_recommends_works(
    wrong: Callable[[], object], advice: str, right: Callable[[], object]
) -> None:
    with pytest.raises(CompressionError) as error:
        wrong()
    assert advice in str(error.value)
    right()


@pytest.mark.parametrize(
    "second", ["marginals()", "root(svd(rank=4) >> uniform(bits=8))"]
)
def test_recommended_compressors_of_second_moments_leave_no_zeros(second: str) -> None:
    with pytest.raises(SettingError) as error:
        Moments(second="topk(fraction=0.1)")
    assert second in str(error.value)
    gradients = np.random.default_rng(0).normal(size=(20, *SHAPE))
    squares = {"second/w": torch.from_numpy(np.mean(gradients**2, 0))}
    codec = ModelCodec(Moments(second=second).up(1))
    data, _ = codec.encode(squares, {}, stream(0))
    (found,) = codec.decode(data, layout_of(squares)).values()
    assert float((squares["second/w"] / found).max()) < 10


def test_several_models_are_compressed_in_one_message() -> None:
    """The log recommends this to a loop that sends a client one message per model."""

    def nudged(message: Message, context: Context) -> Message:
        records = {
            key: record_of(w=record["w"].numpy() + noise(3))
            for key, record in message.content.array_records.items()
        }
        metrics = {"metrics": MetricRecord({"num-examples": 1})}
        return Message(RecordDict(records | metrics), reply_to=message)

    def size(*contents: dict[str, ArrayRecord]) -> tuple[int, str]:
        app = ClientApp(mods=[CompressionMod()])
        app.train()(nudged)
        network = LoopbackGrid(app, 1)
        grid = CompressedGrid(network, SPARSE)
        (node,) = network.node_ids
        with logged() as lines:
            for _ in range(2):
                grid.send_and_receive(
                    [Message(RecordDict(dict(c)), node, "train") for c in contents]
                )
        last = [m.array_bytes for m in network.messages if m.direction == "up"]
        return sum(last[-len(contents) :]), "\n".join(lines)

    one, other = (record_of(w=noise(seed)) for seed in (1, 2))
    separate, log = size({"a": one}, {"b": other})
    assert "send the models in one message" in log
    compressed, log = size({"a": one, "b": other})
    # The second model changes by its own size, and so looks like control variates.
    assert all("like the control variates" in line for line in log.splitlines())
    assert compressed < separate / 10
