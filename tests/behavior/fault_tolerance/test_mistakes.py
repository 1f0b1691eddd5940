"""User errors get one clear message each, and a faulty client does not stop the run."""

import re
from collections.abc import Callable
from itertools import cycle
from typing import Any

import numpy as np
import pytest
import torch
from flwr.app import Array, ArrayRecord, Message, MetricRecord
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg, Strategy

from fl_lowrank.clients import CompressionMod
from fl_lowrank.errors import ProtocolError, SettingError, SpecError
from fl_lowrank.flower.internals import Mod
from fl_lowrank.model.exact_arrays import split_exact
from fl_lowrank.research import topology
from fl_lowrank.research.mixing import metropolis
from fl_lowrank.strategies import Compressed, CompressedGrid, Consensus
from fl_lowrank.tools.testing import LoopbackGrid
from fl_lowrank.wire.framing import Buffer
from tests.support.small_runs import (
    DIM,
    NUM_NODES,
    OwnLoop,
    app_of,
    changing,
    fedavg_by_hand,
    initial_arrays,
    logged,
    partition_of,
    quadratic_app,
    train,
)

BAD = 1
NUM_ROUNDS = 3


def metrics_of(reply: Message) -> MetricRecord:
    return reply.content["metrics"]


def set_arrays(**arrays: np.ndarray) -> Callable[[Message], None]:
    def change(reply: Message) -> None:
        record = {name: Array(value) for name, value in arrays.items()}
        reply.content["arrays"] = ArrayRecord(record)

    return change


def examples(value: object) -> Callable[[Message], object]:
    return lambda reply: metrics_of(reply).update({"num-examples": value})


def raise_error(reply: Message) -> None:
    raise RuntimeError("out of memory")


W = np.ones(DIM, np.float32)
MISTAKES: dict[str, tuple[Callable[[Message], object], str]] = {
    "another name": (set_arrays(v=W), "extra: arrays/v; missing: arrays/w"),
    "another shape": (set_arrays(w=W[:-1]), "return the same names, shapes and dtypes"),
    "another dtype": (set_arrays(w=W.astype(int)), "torch.int64"),
    "an array more": (set_arrays(w=W, v=W), "extra: arrays/v; missing: none"),
    "text in an array": (set_arrays(w=np.array(["a"])), "but in most replies it is"),
    "NaN": (set_arrays(w=W * np.nan), "'w' holds NaN or infinite numbers"),
    "infinity": (
        set_arrays(w=W * np.inf),
        "'w': finite values have become NaN, infinite or larger",
    ),
    "two array records": (
        lambda r: r.content.update({"more": ArrayRecord({"v": Array(W)})}),
        "extra: more/v; missing: none",
    ),
    "no array record": (lambda r: r.content.pop("arrays"), "found 0"),
    "two metric records": (
        lambda r: r.content.update({"more": MetricRecord({"a": 1})}),
        "expected one MetricRecord with a number 'num-examples' in the reply, found 2",
    ),
    "no examples": (lambda r: metrics_of(r).pop("num-examples"), "'num-examples'"),
    "a list of examples": (examples([1, 2]), "a number 'num-examples'"),
    "negative examples": (examples(-3), "in [0, 1e+12] in the reply, found -3"),
    "NaN examples": (examples(float("nan")), "in [0, 1e+12] in the reply, found nan"),
    "1e300 examples": (examples(1e300), "in [0, 1e+12] in the reply, found 1e+300"),
    "an exception": (raise_error, "out of memory"),
}


@pytest.mark.parametrize(
    ("name", "feedback"), list(zip(MISTAKES, cycle(["ef", "ef21"]), strict=False))
)
def test_the_run_continues_without_a_faulty_client(name: str, feedback: str) -> None:
    change, reason = MISTAKES[name]
    app = quadratic_app([CompressionMod(), changing(change, BAD)])
    # With another preset, the replies to a model of zeros may have any dtype.
    settings = {"uplink": "identity()", "feedback": feedback, "preset": "compact"}
    strategy = Compressed(FedAvg(), seed=0, **settings)
    with logged() as lines:
        result = train(strategy, app, num_rounds=NUM_ROUNDS)

    others = [i for i in range(NUM_NODES) if i != BAD]
    expected = fedavg_by_hand(NUM_ROUNDS, others)
    np.testing.assert_allclose(result.arrays["w"].numpy(), expected, rtol=1e-4)
    assert [r["num_replies"] - r["dropped"] for r in strategy.ledger.rounds()] == [
        3
    ] * NUM_ROUNDS
    if name == "an exception":
        return  # Flower logs exceptions itself
    warnings = [
        x for x in lines if x.startswith(("CompressionMod:", "Compressed: rejected"))
    ]
    assert len(warnings) == NUM_ROUNDS
    assert all(reason in line for line in warnings)


@pytest.mark.parametrize("feedback", ["ef", "ef21"])
@pytest.mark.parametrize("metric", [{"more": 1.0}, {"loss": [0.0, 1.0]}])
def test_odd_metrics_do_not_discard_an_update(
    metric: dict[str, float | list[float]], feedback: str
) -> None:
    app = quadratic_app(
        [CompressionMod(), changing(lambda r: metrics_of(r).update(metric), BAD)]
    )
    strategy = Compressed(FedAvg(), uplink="identity()", feedback=feedback, seed=0)
    result = train(strategy, app, num_rounds=NUM_ROUNDS)
    expected = fedavg_by_hand(NUM_ROUNDS, range(NUM_NODES))
    np.testing.assert_allclose(result.arrays["w"].numpy(), expected, rtol=1e-4)
    assert not any(r["dropped"] for r in strategy.ledger.rounds())
    assert "loss" in result.train_metrics_clientapp[1]


def test_nan_arrays_from_all_clients_are_decoded_in_linear_time(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    num_nodes, read = 12, list[int]()

    def counted(data: Buffer, *described: Any) -> Any:
        read.append(len(data))
        return split_exact(data, *described)

    monkeypatch.setattr("fl_lowrank.strategies.incoming.replies.split_exact", counted)
    empty = set_arrays(w=W, running_mean=W * np.nan)
    app = quadratic_app([CompressionMod(), changing(empty, *range(num_nodes))])
    strategy = Compressed(FedAvg(fraction_evaluate=0.0), uplink="identity()", seed=0)
    result = train(strategy, app, num_rounds=1, num_nodes=num_nodes)
    assert np.isnan(result.arrays["running_mean"].numpy()).all()
    assert len(read) == num_nodes


def test_arrays_in_another_order_are_accepted() -> None:
    def swap(reply: Message) -> None:
        arrays = reply.content["arrays"]
        reply.content["arrays"] = ArrayRecord(dict(reversed(arrays.items())))

    initial = initial_arrays(buffers=True)
    app = quadratic_app([CompressionMod(), changing(swap, BAD)])
    result = train(
        Compressed(FedAvg(), uplink="identity()", seed=0), app, arrays=initial
    )
    same = train(Compressed(FedAvg(), uplink="identity()", seed=0), arrays=initial)
    assert {k: a.data for k, a in result.arrays.items()} == {
        k: a.data for k, a in same.arrays.items()
    }
    assert list(result.arrays) == list(initial)


def mod_for(*partitions: int) -> Mod:
    """Return a mod that applies `CompressionMod` on these nodes only."""
    with_mod = CompressionMod()

    def mod(message, context, call_next):  # type: ignore[no-untyped-def]
        used = with_mod if partition_of(context) in partitions else None
        return (
            used(message, context, call_next) if used else call_next(message, context)
        )

    return mod


def test_a_client_without_the_mod_is_excluded() -> None:
    strategy = Compressed(FedAvg(), uplink="identity()", seed=0)
    with logged() as lines:
        result = train(
            strategy, quadratic_app([mod_for(0, 2, 3)]), num_rounds=NUM_ROUNDS
        )
    expected = fedavg_by_hand(NUM_ROUNDS, [0, 2, 3])
    np.testing.assert_allclose(result.arrays["w"].numpy(), expected, rtol=1e-4)
    # Its registration is attempted once, not in every round.
    assert len([x for x in lines if x.startswith("Compressed: node ")]) == 1


def test_the_run_ends_immediately_if_no_client_has_the_mod() -> None:
    grid = LoopbackGrid(quadratic_app([]), NUM_NODES)
    match = r"none of 4 nodes .*CompressionMod\(\)"
    with logged() as lines, pytest.raises(ProtocolError, match=match):
        train(Compressed(FedAvg(), uplink="identity()", seed=0), grid=grid)
    assert grid.exchange == 1
    assert len([x for x in lines if " and 3 more: " in x]) == 1


def test_a_mod_that_is_not_outermost_is_reported() -> None:
    """An outer mod replaces the compressed arrays; the error says how to fix this."""

    def clipping(message, context, call_next):  # type: ignore[no-untyped-def]
        reply = call_next(message, context)
        if reply.content.array_records:
            reply.content["arrays"] = ArrayRecord({"w": Array(W)})
        return reply

    app = quadratic_app([clipping, CompressionMod()])
    what_to_do = r"put CompressionMod\(\) first in the ClientApp's mods"
    with pytest.raises(ProtocolError, match=what_to_do):
        train(Compressed(FedAvg(), uplink="identity()", seed=0), app, num_rounds=9)


def test_the_errors_of_an_app_do_not_end_the_run(caplog) -> None:
    app = quadratic_app([CompressionMod(), changing(raise_error, *range(4))])
    strategy = Compressed(FedAvg(), uplink="identity()", seed=0)
    result = train(strategy, grid=LoopbackGrid(app, NUM_NODES), num_rounds=5)
    assert not result.train_metrics_clientapp
    assert "the run ends while all clients fail" in caplog.text


def test_two_bad_rounds_do_not_end_the_run() -> None:
    def fail_early(reply: Message) -> None:
        if grid.exchange < 6:  # registrations, then two rounds of two exchanges
            raise_error(reply)

    grid = LoopbackGrid(ClientApp(), NUM_NODES)
    grid.client_app = quadratic_app([CompressionMod(), changing(fail_early, *range(4))])
    strategy = Compressed(FedAvg(), uplink="identity()", seed=0)
    result = train(strategy, grid=grid, num_rounds=4)
    expected = fedavg_by_hand(2, range(NUM_NODES))
    np.testing.assert_allclose(result.arrays["w"].numpy(), expected, rtol=1e-4)


def test_an_evaluation_only_run_completes() -> None:
    strategy = Compressed(FedAvg(fraction_train=0.0), uplink="identity()", seed=0)
    result = train(strategy, num_rounds=5)
    assert len(result.evaluate_metrics_clientapp) == 5


@pytest.mark.parametrize(
    ("options", "error", "text"),
    [
        ({"uplink": "topk(fraktion=0.1)"}, SpecError, "fraktion"),
        ({"uplink": "lossless_magic()"}, SpecError, "lossless_magic"),
        ({"uplink": "topk(fraction=2.0)"}, SettingError, "fraction"),
        ({"feedback": "ef22"}, SettingError, "ef22"),
        ({"evict_after": 0}, SettingError, "evict_after of at least 1, found 0"),
        ({"node_timeout": float("nan")}, SettingError, "node_timeout of at least 0"),
        (
            {"node_timeout": "-60"},
            SettingError,
            "node_timeout of at least 0, found '?-60",
        ),
    ],
)
def test_bad_settings_are_rejected_at_construction(
    options: dict[str, Any], error: type[Exception], text: str
) -> None:
    with pytest.raises(error, match=text):
        Compressed(FedAvg(), **options)


def test_identity_downlink_is_off_in_a_custom_loop() -> None:
    assert Compressed(OwnLoop(), downlink="identity()").downlink is None


@pytest.mark.parametrize(
    ("given", "pattern"),
    [
        ("topk(fraction=0.1)", r"found a str; write .*Compressed\(FedAvg\(\), uplink="),
        (Compressed(FedAvg(), seed=0), "is compressed already"),
    ],
)
def test_an_invalid_inner_strategy_is_rejected(given: Any, pattern: str) -> None:
    with pytest.raises(SettingError, match=pattern):
        Compressed(given)


@pytest.mark.parametrize(
    "strategy",
    [Compressed(FedAvg(), seed=0), Consensus(metropolis(topology.cycle(NUM_NODES)))],
    ids=["Compressed", "Consensus"],
)
@pytest.mark.parametrize("model", [{"w": torch.zeros(3)}, [np.zeros(3)]])
def test_a_model_that_is_not_an_array_record_is_rejected(
    strategy: Strategy, model: Any
) -> None:
    grid = LoopbackGrid(quadratic_app(), NUM_NODES)
    match = r"expected initial_arrays .*, found (dict|list); write ArrayRecord\("
    with pytest.raises(SettingError, match=match):
        strategy.start(grid, model)


@pytest.mark.parametrize(
    ("wrap", "pattern"),
    [
        (lambda grid: CompressedGrid(FedAvg()), r"FedAvg; for a strategy write Compr"),
        (lambda grid: CompressedGrid(CompressedGrid(grid)), "compressed already"),
        (
            lambda grid: Compressed(FedAvg(), seed=0).start(
                CompressedGrid(grid), initial_arrays()
            ),
            "compressed already; pass start",
        ),
        (
            lambda grid: Compressed(FedAvg(), moments="adamw", seed=0),
            "moments to be true or",
        ),
        (
            lambda grid: CompressionMod("topk(fraction=0.1)"),
            r"settings of the server: Compressed\(FedAvg\(\), uplink=",
        ),
    ],
    ids=["a strategy", "a grid twice", "strategy and grid", "moments", "the mod"],
)
def test_settings_in_the_wrong_place_are_rejected(
    wrap: Callable[[LoopbackGrid], object], pattern: str
) -> None:
    with pytest.raises(SettingError, match=pattern):
        wrap(LoopbackGrid(quadratic_app(), NUM_NODES))


def test_a_class_instead_of_an_instance_is_reported() -> None:
    with pytest.raises(SettingError, match=r"found its class; write FedAvg\(\)"):
        Compressed(FedAvg)
    with logged() as lines, pytest.raises(ProtocolError, match="registered"):
        train(Compressed(FedAvg(), seed=0), quadratic_app([CompressionMod]))
    assert any("mods=[CompressionMod()]" in line for line in lines)


def test_large_personal_layers_get_a_hint() -> None:
    def keep(arrays, partition):
        rng = np.random.default_rng(partition)
        return {n: np.float32(rng.normal(size=x.shape)) for n, x in arrays.items()}

    sizes = {"head": 1000, "temperatures": 20}
    zeros = {name: Array(np.zeros(n, np.float32)) for name, n in sizes.items()}
    strategy = Compressed(FedAvg(fraction_train=0.5, fraction_evaluate=0.0), seed=0)
    with logged() as lines:
        train(strategy, app_of(keep), arrays=ArrayRecord(zeros), num_rounds=8)
    (table,) = lines
    assert re.search(r"uplink +'head' .* exact +recomputed", table)
    assert "personal=[...]" in table
