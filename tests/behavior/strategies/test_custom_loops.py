"""`CompressedGrid` compresses custom loops without changing their results."""

from collections.abc import Iterable, Mapping
from pathlib import Path

import numpy as np
import pytest
from flwr.app import Array, ArrayRecord, ConfigRecord, Message, RecordDict
from flwr.serverapp import Grid
from flwr.serverapp.strategy import FedAvg, Result, Strategy

from fl_lowrank.clients import CompressionMod
from fl_lowrank.clients.storage import default, state_format
from fl_lowrank.errors import SettingError
from fl_lowrank.feedback_state.vector_files import VectorFiles
from fl_lowrank.strategies import Compressed, CompressedGrid
from fl_lowrank.tools.testing import (
    DUPLICATED,
    Fault,
    LoopbackGrid,
    ScriptedFaults,
    late,
)
from tests.support.small_runs import (
    DIM,
    LR,
    NUM_NODES,
    Overriding,
    changing,
    distance,
    fedavg_by_hand,
    initial_arrays,
    local_steps,
    logged,
    num_examples,
    quadratic_app,
    train,
)

UPLINK = "*: topk(fraction=0.2)"


def custom_loop(grid: Grid, num_rounds: int, dropped: Iterable[int] = ()) -> np.ndarray:
    """Run FedAvg as a custom loop, ignoring the replies of the ``dropped`` clients."""
    w = np.zeros(DIM, np.float32)
    for number in range(num_rounds):
        pairs = [(w, node) for node in sorted(grid.get_node_ids())]
        replies = [r for r in send_models(grid, pairs) if not r.has_error()]
        ignored = {num_examples(i) for i in dropped if number < num_rounds - 1}
        w = averaged(
            r for r in replies if r.content["metrics"]["num-examples"] not in ignored
        )
    return w


@pytest.mark.parametrize("feedback", ["ef", "ef21", "plain"])
def test_a_strategy_over_the_grid_matches_compressed(feedback: str) -> None:
    grid = CompressedGrid(LoopbackGrid(quadratic_app(), NUM_NODES), UPLINK, feedback)
    over_grid = train(FedAvg(), grid=grid, num_rounds=3)
    memory = "per-node" if feedback == "ef21" else "sum"
    strategy = Compressed(FedAvg(), UPLINK, feedback, memory=memory, seed=0)
    wrapped = train(strategy, num_rounds=3)
    assert distance(wrapped.arrays, over_grid.arrays) < 1e-5
    assert grid.ledger.rounds()[-1]["bytes_up"] < 4 * 4 * DIM + 4 * 150


def start_each_round(strategy: Strategy, grid: Grid, num_rounds: int) -> ArrayRecord:
    """Call ``start`` once per round, like an app that saves every model."""
    arrays, config = initial_arrays(), ConfigRecord({"lr": LR})
    for _ in range(num_rounds):
        result = strategy.start(grid, arrays, num_rounds=1, train_config=config)
        arrays = result.arrays
    return arrays


def test_repeated_starts_over_the_grid_are_one_run() -> None:
    """The schedule continues; `Compressed` instead recommends `CompressedGrid`."""
    uplink = "*: topk(fraction=cosine(1.0, 0.1, rounds=6))"
    single_run = Compressed(FedAvg(), uplink, memory="per-node", seed=0)
    expected = train(single_run, num_rounds=6).arrays
    grid = CompressedGrid(LoopbackGrid(quadratic_app(), NUM_NODES), uplink)
    assert distance(start_each_round(FedAvg(), grid, 6), expected) < 1e-5
    found, sizes = (
        [row["bytes_up"] for row in ledger.rounds()]
        for ledger in (grid.ledger, single_run.ledger)
    )
    assert found == pytest.approx(sizes, rel=0.05)
    with logged() as lines:
        grid = LoopbackGrid(quadratic_app(), NUM_NODES)
        start_each_round(Compressed(FedAvg(), uplink, seed=0), grid, 3)
    assert sum("grid = CompressedGrid(grid)" in line for line in lines) == 1


def test_a_loop_over_a_wrapped_strategy_gets_advice(caplog) -> None:
    grid = LoopbackGrid(quadratic_app(), NUM_NODES)
    Compressed(FedAvg()).configure_train(1, initial_arrays(), ConfigRecord(), grid)
    assert "grid = CompressedGrid(grid)" in caplog.text


def mean_of(grid: Grid, w: np.ndarray, nodes: Iterable[int]) -> np.ndarray:
    """Return the mean of the models that these nodes train from ``w``."""
    return averaged(send_models(grid, [(w, node) for node in nodes]))


def send_models(
    grid: Grid, pairs: Iterable[tuple[np.ndarray, int]], kind: str = "train"
) -> list[Message]:
    """Send each node its model in one call, and return the replies."""
    messages = []
    for w, node in pairs:
        content = {
            "arrays": ArrayRecord({"w": Array(w)}),
            "config": ConfigRecord({"lr": LR}),
        }
        messages.append(Message(RecordDict(content), node, kind))
    return list(grid.send_and_receive(messages))


def averaged(replies: Iterable[Message]) -> np.ndarray:
    found = [(r.content["arrays"], r.content["metrics"]) for r in replies]
    models = [arrays["w"].numpy() for arrays, _ in found]
    weights = [metrics["num-examples"] for _, metrics in found]
    return np.average(models, 0, weights).astype(np.float32)


@pytest.mark.parametrize("order", ["together", "in turn"])
def test_clusters_of_clients_can_train_separate_models(order: str) -> None:
    loopback = LoopbackGrid(quadratic_app(), NUM_NODES)
    grid, nodes = CompressedGrid(loopback, "identity()"), loopback.node_ids
    a = b = np.zeros(DIM, np.float32)
    for _ in range(4):
        if order == "together":
            pairs = [*((a, node) for node in nodes[:2]), *((b, n) for n in nodes[2:])]
            replies = sorted(
                send_models(grid, pairs),
                key=lambda r: r.content["metrics"]["num-examples"],
            )
            a, b = averaged(replies[:2]), averaged(replies[2:])
        else:
            a, b = mean_of(grid, a, nodes[:2]), mean_of(grid, b, nodes[2:])
    np.testing.assert_allclose(a, fedavg_by_hand(4, [0, 1]), rtol=1e-4, atol=1e-6)
    np.testing.assert_allclose(b, fedavg_by_hand(4, [2, 3]), rtol=1e-4, atol=1e-6)


@pytest.mark.parametrize("evaluates", [False, True])
def test_a_model_may_be_sent_again_before_it_is_averaged(evaluates: bool) -> None:
    """The model goes to a second group of clients, or is evaluated in between."""
    loopback = LoopbackGrid(quadratic_app(), NUM_NODES)
    grid, nodes = CompressedGrid(loopback, "identity()"), loopback.node_ids
    w = np.zeros(DIM, np.float32)
    for _ in range(4):
        replies = send_models(grid, [(w, node) for node in nodes[:2]])
        if evaluates:
            send_models(grid, [(w, node) for node in nodes], "evaluate")
        replies += send_models(grid, [(w, node) for node in nodes[2:]])
        w = averaged(replies)
    expected = fedavg_by_hand(4, range(NUM_NODES))
    np.testing.assert_allclose(w, expected, rtol=1e-4, atol=1e-6)


@pytest.mark.parametrize("value", [-np.inf, -1e9])
@pytest.mark.parametrize("is_custom_loop", [False, True])
def test_constants_do_not_hide_which_replies_were_used(
    value: float, is_custom_loop: bool
) -> None:
    """An example is a transformer's attention mask, which is stored as a buffer."""
    mask = Array(np.array([0.0, value], np.float32))

    def add(reply: Message) -> None:
        reply.content["arrays"]["mask"] = mask

    app = quadratic_app([CompressionMod(), changing(add, *range(NUM_NODES))])
    grid: Grid = LoopbackGrid(app, NUM_NODES)
    strategy: Strategy = Compressed(Overriding(), "identity()", seed=0)
    if is_custom_loop:
        grid, strategy = CompressedGrid(grid, "identity()"), FedAvg()
    arrays = ArrayRecord({**initial_arrays(), "mask": mask})
    found = train(strategy, grid=grid, arrays=arrays, num_rounds=4).arrays
    expected = fedavg_by_hand(4, range(NUM_NODES))
    np.testing.assert_allclose(found["w"].numpy(), expected, rtol=1e-4, atol=1e-6)


def load_client_states(grid: LoopbackGrid) -> list[state_format.ClientState]:
    return [default.load_from_context(grid.contexts[node]) for node in grid.node_ids]


def test_client_vector_files_are_scanned_once_per_round(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """A scan per reply would take minutes with thousands of clients."""
    scans, keep_only = [], VectorFiles.keep_only

    def counted(files: VectorFiles, turns: Mapping[str, int]) -> None:
        scans.append(len(turns))
        keep_only(files, turns)

    monkeypatch.setattr(VectorFiles, "keep_only", counted)
    nodes = LoopbackGrid(quadratic_app(), NUM_NODES)
    grid = CompressedGrid(nodes, UPLINK, "ef21", memory_dir=tmp_path)
    custom_loop(grid, 3)
    assert scans == [0] + 3 * [NUM_NODES]


def test_a_reply_that_the_app_receives_counts_as_delivered() -> None:
    """An update that the app discards is not sent again, as in plain Flower."""
    loopback = LoopbackGrid(quadratic_app(), NUM_NODES)
    custom_loop(CompressedGrid(loopback, UPLINK), 2, dropped=[1])
    for state in load_client_states(loopback):
        assert state.base != 0


def test_failed_and_corrupted_replies_reach_the_app_as_errors() -> None:
    def fail(reply: Message) -> None:
        raise RuntimeError("out of memory")

    def truncate(reply: Message) -> None:
        ((key, array),) = reply.content["arrays"].items()
        data = array.data[:-5]
        found = Array(array.dtype, (len(data),), array.stype, data)
        reply.content["arrays"] = ArrayRecord({key: found})

    app = quadratic_app([changing(truncate, 2), CompressionMod(), changing(fail, 1)])
    grid = CompressedGrid(LoopbackGrid(app, NUM_NODES), "identity()")
    with logged() as lines:
        found = custom_loop(grid, 3)
    np.testing.assert_allclose(found, fedavg_by_hand(3, [0, 3]), rtol=1e-4, atol=1e-6)
    assert sum("rejected the reply of partition-2" in line for line in lines) == 3


def test_first_update_norms_are_compared_with_each_other() -> None:
    """No typical norm is known yet, and the outlier is the first reply."""

    def explode(reply: Message) -> None:
        reply.content["arrays"]["w"] = Array(np.full(DIM, 1e9, np.float32))

    app = quadratic_app([CompressionMod(), changing(explode, 0)])
    grid = CompressedGrid(LoopbackGrid(app, NUM_NODES), "identity()", max_norm=1000.0)
    found = custom_loop(grid, 1)
    np.testing.assert_allclose(found, fedavg_by_hand(1, [1, 2, 3]), rtol=1e-4)
    assert grid.ledger.round(1)["dropped"] == 1


def test_repeated_and_late_replies_to_a_strategy_count_once() -> None:
    """One client's reply is duplicated, and another's arrives after its round."""
    faults = ScriptedFaults(
        {(3, 0): Fault(reply=DUPLICATED), (3, 1): Fault(reply=late(1))}
    )
    loopback = LoopbackGrid(quadratic_app(), NUM_NODES, faults=faults)
    grid = CompressedGrid(
        loopback, "identity()", "plain"
    )  # "ef" would resend the update
    with logged() as lines:
        found = train(FedAvg(fraction_evaluate=0.0), grid=grid, num_rounds=3)
    w = fedavg_by_hand(1, range(NUM_NODES))
    for nodes in ([0, 2, 3], range(NUM_NODES)):
        models = [local_steps(w, i) for i in nodes]
        w = np.average(models, 0, [num_examples(i) for i in nodes])
    np.testing.assert_allclose(found.arrays["w"].numpy(), w, rtol=1e-4, atol=1e-6)
    # Flower's loop never asks for the late reply.
    assert sum("late or repeated" in line for line in lines) == 1


class Saving(FedAvg):
    """Overrides ``start``, like an app that saves its best model."""

    saved: ArrayRecord | None = None

    def start(self, *args: object, **options: object) -> Result:
        result = super().start(*args, **options)
        self.saved = result.arrays
        return result


def test_a_custom_start_method_is_run() -> None:
    strategy = Compressed(Saving(), UPLINK, seed=0)
    result = train(strategy, num_rounds=3)
    assert strategy.saved is result.arrays  # forwarded to the inner strategy
    assert (
        distance(
            train(Compressed(FedAvg(), UPLINK, seed=0), num_rounds=3).arrays,
            result.arrays,
        )
        < 1e-5
    )
    assert len(strategy.ledger.rounds()) == 3


def test_other_messages_pass_untouched() -> None:
    grid = CompressedGrid(LoopbackGrid(quadratic_app(), NUM_NODES))
    node = next(iter(grid.get_node_ids()))
    query = Message(RecordDict({"config": ConfigRecord({"a": 1})}), node, "query")
    (reply,) = grid.send_and_receive([query])
    assert reply.has_error()  # the app answers no queries
    assert list(query.content["config"]) == ["a"]
    assert not grid.ledger.entries
    assert isinstance(grid, Grid)


def test_grid_accepts_the_memory_setting() -> None:
    loopback = LoopbackGrid(quadratic_app(), NUM_NODES)
    CompressedGrid(loopback, "topk(fraction=0.2)", "ef21", memory="per-node")
    with pytest.raises(SettingError, match='memory="per-node"'):
        CompressedGrid(loopback, "topk(fraction=0.2)", "ef21", memory="sum")
