"""Optimizer moments are averaged by the server, and compressed in both directions."""

import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch
from flwr.app import Array, ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.clients import CompressionMod, load_moments
from fl_lowrank.compat.checkpoints import upgrade_checkpoint
from fl_lowrank.errors import SettingError
from fl_lowrank.feedback import EF, Plain
from fl_lowrank.model.codec import ModelCodec
from fl_lowrank.research.moments import MomentsMessage
from fl_lowrank.research.moments.settings import COMPACT
from fl_lowrank.rng import stream
from fl_lowrank.strategies import Compressed, CompressedGrid, Moments
from fl_lowrank.strategies.moments import MomentAverage
from fl_lowrank.tools.testing import LoopbackGrid
from fl_lowrank.tools.testing.faults import RandomFaults
from fl_lowrank.wire.requests import REQUEST_KEY, Request
from tests.support import moments_runs as federation
from tests.support.small_runs import (
    Overriding,
    changing,
    distance,
    logged,
    partition_of,
)

LOSSLESS = Moments(**federation.IDENTITY)
LOCAL = Moments(first_period=0, second_period=0)
MakeMoments = Callable[[int, int], Mapping[str, torch.Tensor]]
Received = dict[tuple[int, int], ArrayRecord | None]


def make_strategy(fraction: float = 1.0, **options: object) -> Compressed:
    few = {"min_train_nodes": 1, "min_available_nodes": 1}
    inner = FedAvg(fraction_train=fraction, fraction_evaluate=0.0, **few)
    return Compressed(inner, federation.EXACT, seed=0, **options)


def sgd(model: torch.nn.Module) -> torch.optim.Optimizer:
    return torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)


@pytest.mark.parametrize(
    ("optimizer_of", "options"),
    [
        pytest.param(federation.adamw, {"moments": LOSSLESS}, id="adamw"),
        (sgd, {"moments": LOSSLESS}),
        (federation.adamw, {"moments": LOCAL}),
        (federation.adamw, {"moments": replace(LOSSLESS, first_period=2)}),
    ],
)
def test_one_client_matches_uninterrupted_local_training(
    optimizer_of: federation.Optimizer, options: dict[str, object]
) -> None:
    """With lossless compression, several short rounds equal one long training."""
    app = federation.app(optimizer_of=optimizer_of)
    result = federation.run(make_strategy(**options), grid=LoopbackGrid(app, 1))
    model = federation.make_model()
    steps = federation.batches(0, 0, 4 * federation.STEPS)
    federation.train_steps(model, optimizer_of(model), steps)
    for name, x in result.arrays.to_torch_state_dict().items():
        assert torch.allclose(x, model.state_dict()[name], atol=1e-5), name


def moments(
    name: str, first: torch.Tensor, second: torch.Tensor, steps: float
) -> dict[str, torch.Tensor]:
    found = {"first/": first, "second/": second, "steps/": torch.tensor(steps)}
    return {kind + name: x for kind, x in found.items()}


def moments_app(
    make_moments: MakeMoments, received: Received | None = None
) -> ClientApp:
    """Return an app that replies with the moments for its partition and the round."""
    app = ClientApp(mods=[CompressionMod()])

    @app.train()
    def train(message: Message, context: Context) -> Message:
        client_round = partition_of(context), message.content["config"]["server-round"]
        if received is not None:
            received[client_round] = message.content.array_records.get("moments")
        content = {
            "arrays": message.content["arrays"],
            "metrics": MetricRecord({"num-examples": 7}),
        }
        if found := make_moments(*client_round):
            arrays = {name: Array(x.numpy()) for name, x in found.items()}
            content["moments"] = ArrayRecord(arrays)
        return Message(RecordDict(content), reply_to=message)

    return app


def test_mean_moments_let_the_server_continue_training() -> None:
    def train(num_rounds: int) -> tuple[Compressed, ArrayRecord]:
        strategy, grid = (
            make_strategy(moments=LOSSLESS),
            LoopbackGrid(federation.app(), 1),
        )
        return strategy, federation.run(
            strategy, grid=grid, num_rounds=num_rounds
        ).arrays

    strategy, arrays = train(2)
    model = federation.make_model()
    model.load_state_dict(arrays.to_torch_state_dict())
    optimizer = federation.adamw(model)
    load_moments(optimizer, model, RecordDict({"moments": strategy.mean_moments}))
    steps = federation.STEPS
    federation.train_steps(model, optimizer, federation.batches(0, 2 * steps, steps))
    _, expected = train(3)
    assert distance(expected, ArrayRecord(model.state_dict())) < 1e-6

    grid = CompressedGrid(
        LoopbackGrid(federation.app(), 1), federation.EXACT, moments=LOSSLESS
    )
    federation.run(strategy.inner, grid=grid, num_rounds=2)
    assert distance(strategy.mean_moments, grid.mean_moments) < 1e-6


def means_of(
    app: ClientApp, strategy: Compressed, last: int, names: Sequence[str] = ("w",)
) -> dict[str, object]:
    arrays = ArrayRecord({name: Array(np.zeros(3, np.float32)) for name in names})
    strategy.start(LoopbackGrid(app, 4), arrays, last)
    return {n: x.numpy().tolist() for n, x in strategy.mean_moments.items()}


def test_the_mean_includes_outliers_and_rarely_trained_weights() -> None:
    """One client has many more steps and larger gradients, and alone trains ``b``."""

    def make_moments(partition: int, _: int) -> dict[str, torch.Tensor]:
        one, none = torch.ones(2), torch.zeros(2)
        if partition:
            return moments("a", one, one, 1.0) | moments("b", none, none, 0.0)
        return moments("a", 65 * one, 4097 * one, 4001.0) | moments("b", one, one, 1.0)

    found = means_of(moments_app(make_moments), make_strategy(moments=LOSSLESS), 1)
    assert found == {
        **{"first/a": [17.0, 17.0], "second/a": [1025.0, 1025.0], "steps/a": 1001.0},
        **{"first/b": [0.25, 0.25], "second/b": [0.25, 0.25], "steps/b": 0.25},
    }


@pytest.mark.parametrize(
    "periods", [pytest.param((1, 1), id="every round"), (1, 2), (2, 1)]
)
def test_clients_may_order_their_parameters_differently(
    periods: tuple[int, int],
) -> None:
    """The order may also change between rounds, as may the moments that are sent."""
    a = moments("a", torch.tensor([1.0, 1.5]), torch.tensor([2.0, 2.5]), 3.0)
    b = moments("b", torch.tensor([4.0, 4.5]), torch.tensor([5.0, 5.5]), 6.0)
    app = moments_app(lambda i, round_: a | b if (i + round_) % 3 else b | a)
    settings = replace(LOSSLESS, first_period=periods[0], second_period=periods[1])
    with logged() as lines:
        found = means_of(app, make_strategy(0.5, moments=settings), 8)
    assert not [
        line for line in lines if re.search("left out|rejected|discarded|lost", line)
    ]
    assert found == {name: x.tolist() for name, x in (a | b).items()}


@pytest.mark.parametrize("name", ["w", "_orig_mod.w", "module.w", "w.default"])
def test_moments_of_personal_layers_stay_local_in_wrapped_models(name: str) -> None:
    both = [moments(n, torch.ones(3), torch.ones(3), 3.0) for n in (name, "b")]
    app = moments_app(lambda *_: both[0] | both[1])
    found = means_of(app, make_strategy(moments=True, personal=["w"]), 1, ("w", "b"))
    assert found.keys() == both[1].keys()


@pytest.mark.parametrize("wrapper", ["_orig_mod", "module"])
def test_personal_patterns_may_include_the_wrappers_prefix(
    wrapper: str,
) -> None:
    """The arrays have the wrapper's prefix, and the moments do not."""
    both = [moments(n, torch.ones(3), torch.ones(3), 3.0) for n in ("w", "b")]
    app = moments_app(lambda *_: both[0] | both[1])
    strategy = make_strategy(moments=True, personal=[f"{wrapper}.w"])
    found = means_of(app, strategy, 1, [f"{wrapper}.w", f"{wrapper}.b"])
    assert found.keys() == both[1].keys()


@pytest.mark.parametrize("pattern", ["f*", "s*"])
def test_personal_patterns_do_not_match_the_prefixes_of_moments(pattern: str) -> None:
    """These patterns must not make "first/w", "second/w" or "steps/w" personal."""
    both = [moments(n, torch.ones(3), torch.ones(3), 3.0) for n in (pattern[0], "w")]
    app = moments_app(lambda *_: both[0] | both[1])
    found = means_of(app, make_strategy(moments=True, personal=[pattern]), 1)
    assert found.keys() == both[1].keys()


def test_second_moments_of_vectors_get_no_low_rank_approximation() -> None:
    """Reshaping large biases into low-rank matrices makes steps 20 times too large."""
    second = torch.exp(2.0 * stream(4).normal(4096))
    same = moments("w", torch.ones(4096), second, 3.0)
    received: Received = {}
    found = means_of(
        moments_app(lambda *_: same, received), make_strategy(moments=True), 2
    )
    assert np.allclose(found["second/w"], second, rtol=0.1)
    assert np.allclose(received[0, 2]["second/w"].numpy(), second, rtol=0.2)


@pytest.mark.parametrize("in_a_loop", [False, True])
def test_the_last_mean_is_sent_again_after_a_round_without_one(in_a_loop: bool) -> None:
    same = moments("w", torch.ones(3), torch.ones(3), 3.0)
    received: Received = {}
    app = moments_app(lambda _, round_: same if round_ != 2 else {}, received)
    if in_a_loop:
        grid = CompressedGrid(LoopbackGrid(app, 4), moments=LOSSLESS)
        arrays = ArrayRecord({"w": Array(np.zeros(3, np.float32))})
        FedAvg(fraction_evaluate=0.0).start(grid, arrays, 3)
        (size,) = {row["bytes_up_dense_moments"] for row in grid.ledger.rounds()[::2]}
        assert size == 4 * 4 * (3 + 3 + 1)
    else:
        means_of(app, make_strategy(moments=LOSSLESS), 3)
    assert [received[0, round_] is None for round_ in (1, 2, 3)] == [True, False, False]


def test_moments_converge_despite_faults_and_a_restart(tmp_path: Path) -> None:
    first = stream(1).normal(50, 60)
    second = (stream(2).normal(50, 1) * stream(3).normal(1, 60)).square() + 1e-3
    faults = {"lose_reply": 0.2, "lose_request": 0.1, "duplicate_reply": 0.2}
    faults |= {"crash_before_save": 0.1, "crash_after_reply": 0.1}
    app = moments_app(lambda *_: moments("w", first, second, 3.0))
    grid = LoopbackGrid(app, 4, faults=RandomFaults(5, **faults))
    arrays = ArrayRecord({"w": Array(np.zeros((50, 60), np.float32))})
    means: list[dict[str, torch.Tensor]] = []
    for last in (10, 20):
        path = tmp_path / "checkpoint"
        strategy = make_strategy(0.5, moments=True, checkpoint=path)

        def record_call(_: int, __: object, strategy: Compressed = strategy) -> None:
            means.append(strategy.mean_moments.to_torch_state_dict())

        options = {"resume": path} if last > 10 else {}
        strategy.start(grid, arrays, last, evaluate_fn=record_call, **options)
    found = [m["first/w"] for m in means if m]
    assert len(found) >= 18
    # The next delta against the mean contains the error, so no residual is needed.
    assert float((found[-1] - first).norm() / first.norm()) < 0.1
    roots = means[-1]["second/w"].sqrt()
    assert float((roots - second.sqrt()).norm() / second.sqrt().norm()) < 0.1
    assert means[-1]["steps/w"] == 3.0


def test_a_reused_key_gets_the_moments_of_any_new_client() -> None:
    received = dict[int, set[str]]()

    def record(message: Message, context: Context, call_next: object) -> Message:
        names = message.content.array_records.get("moments", {})
        received.setdefault(context.node_id, {name.split("/")[0] for name in names})
        return call_next(message, context)

    def replace_sites(round_: int, arrays: ArrayRecord) -> None:
        grid.offline = set(grid.node_ids[2:] if round_ < 3 else grid.node_ids[:2])

    configs = [{"partition-id": partition} for partition in (0, 1, 0, 3)]
    app = federation.app([CompressionMod(), record])
    grid = LoopbackGrid(app, 4, node_configs=configs)
    strategy = make_strategy(moments=Moments(second_period=2))
    federation.run(strategy, grid=grid, num_rounds=4, evaluate_fn=replace_sites)
    reused, new = (received[node] for node in grid.node_ids[2:])
    assert reused == new == {"first", "second", "steps"}


def test_old_checkpoints_keep_error_feedback_for_moments() -> None:
    """Checkpoints of releases up to 0.3 do not name the error-feedback method."""
    means = MomentAverage("Compressed", COMPACT, None, 0)
    state = means.state_dict()
    means.load_state_dict(state)
    assert means.feedback_state.feedback == Plain()
    del state["feedback"]
    old = {"book": {}, "ledger": {}, "moments": state}
    means.load_state_dict(upgrade_checkpoint(old)["moments"])
    assert means.feedback_state.feedback == EF()


def test_moments_are_exchanged_only_at_their_periods() -> None:
    strategy = make_strategy(moments=Moments(first_period=2, second_period=4))
    federation.run(strategy, num_rounds=5)
    rounds = strategy.ledger.rounds()
    assert [r["round"] for r in rounds if "bytes_up_moments" in r] == [2, 4]
    none, _, first, _, both = (r["bytes_down_moments"] for r in rounds)
    assert none < first < both


def test_the_ledger_counts_the_uncompressed_size_of_moments() -> None:
    strategy = make_strategy(moments=True)
    federation.run(strategy, num_rounds=2)
    first, second = strategy.ledger.rounds()
    model, steps = 4 * 2048, 4 * 5  # bytes per client
    dense = federation.NUM_NODES * (2 * model + steps)
    assert second["bytes_up_dense_moments"] == dense
    assert second["bytes_down_dense_moments"] == dense
    assert second["bytes_up_dense"] == dense + federation.NUM_NODES * model
    assert first["bytes_down_dense_moments"] == 0


def test_moments_work_combined_with_other_features() -> None:
    """Sampling, unequal step counts, a compressed downlink and personal layers."""
    app = federation.app(num_steps=lambda partition: 3 + 3 * partition)
    fewer = "topk(fraction=linear(0.5, 0.2, rounds=4))"
    strategy = Compressed(
        FedAvg(fraction_train=0.5, fraction_evaluate=0.0),
        "ecsq(nmse=0.1)",
        downlink="ecsq(nmse=0.1)",
        personal=["2.bias"],
        moments=Moments(f"0.weight: sketch(fraction=0.3); *: {fewer} >> natural()"),
        seed=0,
    )
    result = federation.run(strategy, app, num_rounds=4)
    assert federation.loss_of(result) < 3.0  # 3.8 at the beginning
    assert strategy.ledger.round(4)["bytes_up_moments"] > 1000
    assert "second/2.bias" not in strategy.mean_moments


def test_updates_are_kept_when_moments_are_unusable() -> None:
    """The moments are corrupted, or far too large."""

    def truncate(reply: Message) -> None:
        data = reply.content["moments"][REQUEST_KEY]
        reply.content["moments"][REQUEST_KEY] = replace_data(data, data.data[:-9])

    def enlarge(reply: Message) -> None:
        record = reply.content["moments"]
        name = "first/0.weight"
        record[name] = Array(1e15 * record[name].numpy())

    mods = [changing(truncate, 1), CompressionMod(), changing(enlarge, 2)]
    strategy = make_strategy(moments=True, max_norm=1000)
    with logged() as lines:
        federation.run(strategy, federation.app(mods), num_rounds=2)
    discarded = [line for line in lines if "discarded the moments of" in line]
    assert sum("partition-1" in line for line in discarded) == 2
    assert sum("partition-2" in line for line in discarded) == 2
    assert [r["num_replies"] for r in strategy.ledger.rounds()] == [4, 4]


def replace_data(array: Array, data: bytes) -> Array:
    return Array(array.dtype, (len(data),), array.stype, data)


def test_invalid_moment_settings_are_rejected() -> None:
    with pytest.raises(SettingError, match="would make second moments too small"):
        Moments(second="topk(fraction=0.1)")
    with pytest.raises(SettingError, match="uplink=None leaves all messages"):
        Compressed(FedAvg(), None, moments=True)
    with pytest.raises(SettingError, match="first_period"):
        Moments(first_period=-1)
    Compressed(Overriding(), moments=True)  # assumed to average


def test_moments_of_small_adapters_cost_fewer_bytes_than_the_adapters() -> None:
    """Each has 256 entries; at 16 bits, its two moments are as large as the adapter."""
    tensors = {}
    for i in range(24):
        first = stream(11, i).normal(4, 64)
        tensors |= moments(str(i), first, first.square() + 0.1, 3.0)
    adapters = 24 * 256 * 4
    compact, wide = COMPACT, Moments()
    sizes = [
        len(ModelCodec(text).encode(tensors, {}, stream(12))[0])
        for text in (compact.up(1), compact.down(1), wide.up(1), wide.down(1))
    ]
    assert sizes[0] < 0.15 * adapters, sizes
    assert sizes[1] < 0.2 * adapters, sizes
    assert min(sizes[2:]) > adapters, sizes


def test_moments_are_requested_in_the_compact_form() -> None:
    grid, specs = LoopbackGrid(federation.app(), 4), set()

    def record_call(message: Message) -> None:
        if record := message.content.array_records.get("moments"):
            sent = MomentsMessage.unpack(record[REQUEST_KEY].data)
            request = Request.unpack(sent.request)
            specs.add(request.codec)

    grid.on_request = record_call
    result = federation.run(make_strategy(moments=True), grid=grid, num_rounds=1)
    assert result.arrays
    assert specs == {COMPACT.up(1)}
