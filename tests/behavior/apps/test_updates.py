"""Updates are correct with varying example counts, per-client models, and deltas."""

import numpy as np
import pytest
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid
from flwr.serverapp.strategy import FedAvg, FedMedian

from fl_lowrank.clients import CompressionMod
from fl_lowrank.flower.internals import Mod
from fl_lowrank.strategies import Compressed, CompressedGrid
from fl_lowrank.tools.testing import LOST, Fault, LoopbackGrid, ScriptedFaults
from tests.support.small_runs import (
    DIM,
    NUM_NODES,
    Arrays,
    app_of,
    distance,
    fedavg_by_hand,
    logged,
    num_examples,
    partition_of,
    plain_and_compressed,
    quadratic_app,
    record_of,
    train,
    with_examples,
)

UPLINK = "*: topk(fraction=0.2)"
LOSSLESS = (
    pytest.param({"uplink": "identity()"}, id="ef"),
    pytest.param({"uplink": "identity()", "feedback": "plain"}, id="plain"),
)


def errors(number, feedback: str, memory: str) -> list[float]:
    """Return each round's distance to the optimum, relative to the initial one."""
    optimum, found = fedavg_by_hand(100, range(NUM_NODES)), []

    def record_error(server_round: int, arrays: ArrayRecord) -> None:
        found.append(float(np.linalg.norm(arrays["w"].numpy() - optimum)))

    app = quadratic_app([CompressionMod(), with_examples(number)])
    inner = FedAvg(fraction_evaluate=0.0)
    strategy = Compressed(inner, UPLINK, feedback, memory=memory, seed=0)
    train(strategy, app, num_rounds=25, evaluate_fn=record_error)
    return [error / found[0] for error in found]


class RoundRobin(FedAvg):
    """Samples two clients round-robin, so that new clients join in three rounds."""

    def configure_train(self, server_round, arrays, config, grid):
        ids = list(grid.get_node_ids())
        config["server-round"] = server_round
        content = RecordDict({"arrays": arrays, "config": config})
        chosen = (server_round % len(ids), (server_round + 1) % len(ids))
        return [Message(content, ids[i], "train") for i in chosen]


def test_new_clients_are_weighted_by_their_reported_examples() -> None:
    """A top-k that keeps everything matches plain Flower, even with uneven weights."""
    found = []
    for settings in (None, {"uplink": "topk(fraction=1.0)"}):
        strategy = RoundRobin(fraction_evaluate=0.0)
        mods = [with_examples(lambda partition, _: 10**partition)]
        if settings is not None:
            strategy, mods = (
                Compressed(strategy, seed=0, **settings),
                [CompressionMod(), *mods],
            )
        grid = LoopbackGrid(quadratic_app(mods), NUM_NODES, node_ids=range(1, 5))
        found.append(train(strategy, grid=grid, num_rounds=6).arrays)
    assert distance(*found) < 1e-6


def test_a_client_whose_dataset_shrinks_soon_loses_weight() -> None:
    """In plain Flower, the weight changes immediately."""

    def number(partition: int, round_: int) -> int:
        had_more = partition == 0 and round_ <= 10
        return num_examples(partition) * (100 if had_more else 1)

    assert errors(number, "ef21", "sum")[-1] < 0.3


class CustomMean(FedAvg):
    """Averages the models in the replies, unweighted, and skips replies without one."""

    def aggregate_train(self, server_round, replies):
        contents = [r.content for r in replies if "arrays" in r.content]
        if not contents:
            return None, None
        mean = np.mean([content["arrays"]["w"].numpy() for content in contents], 0)
        return record_of(w=mean), MetricRecord()


@pytest.mark.parametrize("make", [FedAvg, FedMedian, CustomMean])
def test_a_client_may_have_no_examples_in_a_round(make: type[FedAvg]) -> None:
    """Its weight in a weighted mean is zero, but other strategies may use its model."""

    def number(partition: int, round_: int) -> int:
        return 0 if (partition + round_) % 3 == 0 else num_examples(partition)

    def app(mods: list[Mod]) -> ClientApp:
        return quadratic_app([*mods, with_examples(number)])

    with logged() as lines:
        plain, compressed = plain_and_compressed(
            lambda: make(fraction_evaluate=0.0), app, num_rounds=5
        )
    assert distance(plain, compressed) < 1e-6
    assert not [line for line in lines if "examples" in line]


def test_clients_may_reply_without_a_model() -> None:
    """An example is a client that trains only when its data has changed."""

    def drop_model(message, context, call_next):
        reply = call_next(message, context)
        round_ = int(message.content["config"]["server-round"])
        if round_ in (2, 3, 4) or (partition_of(context) + round_) % 3 == 0:
            del reply.content["arrays"]
        return reply

    plain, compressed = plain_and_compressed(
        lambda: CustomMean(fraction_evaluate=0.0),
        lambda mods: quadratic_app([*mods, drop_model]),
        num_rounds=7,
    )
    assert distance(plain, compressed) < 1e-6


@pytest.mark.parametrize("settings", LOSSLESS)
def test_a_strategy_may_keep_updates_for_a_later_round(settings) -> None:
    """Like FedBuff, this strategy makes one step from the updates of two rounds."""

    class Buffered(FedAvg):
        def configure_train(self, server_round, arrays, config, grid):
            self.model = arrays["w"].numpy()
            if server_round % 2:
                self.buffer = []
            return super().configure_train(server_round, arrays, config, grid)

        def aggregate_train(self, server_round, replies):
            models = [reply.content["arrays"]["w"].numpy() for reply in replies]
            self.buffer += [model - self.model for model in models]
            step = 0.0 if server_round % 2 else 2 * np.mean(self.buffer, 0)
            return record_of(w=self.model + step), MetricRecord()

    def add_one(arrays: Arrays, partition: int) -> Arrays:
        return {"w": arrays["w"] + 1}

    strategy = Compressed(Buffered(fraction_evaluate=0.0), seed=0, **settings)
    found = train(
        strategy,
        app_of(add_one),
        num_rounds=8,
        num_nodes=2,
        arrays=record_of(w=np.zeros(50)),
    )
    np.testing.assert_allclose(found.arrays["w"].numpy(), 8.0)


def with_arrays(message: Message, arrays: ArrayRecord) -> Message:
    """Return a copy of a training message with another model."""
    content = RecordDict({**dict(message.content.items()), "arrays": arrays})
    return Message(content, message.metadata.dst_node_id, "train")


class PerClient(FedAvg):
    """Sends each client a different model."""

    def configure_train(self, server_round, arrays, config, grid):
        self.model = {name: array.numpy() for name, array in arrays.items()}
        messages = super().configure_train(server_round, arrays, config, grid)
        places = {node: i for i, node in enumerate(sorted(grid.get_node_ids()))}
        return [
            with_arrays(m, record_of(**self.made_for(places[m.metadata.dst_node_id])))
            for m in messages
        ]


class Perturbed(PerClient):
    """Perturbs the model in opposite directions, like an evolution strategy."""

    def made_for(self, place: int) -> Arrays:
        return {"w": self.model["w"] + np.float32(1.0 if place % 2 else -1.0)}


def test_a_lost_update_is_not_sent_again() -> None:
    """The client's next update covers the same ground, so resending would overshoot."""
    final_models = []
    for mods, first in (([], 1), (None, 2)):  # in the first exchange clients register
        late = {(first + r, r % NUM_NODES): Fault(reply=LOST) for r in range(3, 12)}
        grid = LoopbackGrid(quadratic_app(mods), NUM_NODES, faults=ScriptedFaults(late))
        strategy = FedAvg(fraction_evaluate=0.0)
        if mods is None:
            strategy = Compressed(strategy, "identity()", seed=0)
        final_models.append(
            train(strategy, grid=grid, num_rounds=12).arrays["w"].numpy()
        )
    np.testing.assert_allclose(final_models[1], final_models[0], rtol=1e-4, atol=1e-5)


def test_clients_may_be_sent_different_models() -> None:
    plain, compressed = plain_and_compressed(Perturbed, num_rounds=8)
    assert distance(plain, compressed) < 1e-5


class Pair(FedAvg):
    """Sends each client two models, in a message each."""

    def configure_train(self, server_round, arrays, config, grid):
        return [
            with_arrays(message, record_of(w=array.numpy()))
            for message in super().configure_train(server_round, arrays, config, grid)
            for array in arrays.values()
        ]

    def aggregate_train(self, server_round, replies):
        found = [reply.content["arrays"]["w"].numpy() for reply in replies]
        assert len(found) == 2 * NUM_NODES
        models = {"low": [x for x in found if x.mean() < 50]}
        models["high"] = [x for x in found if x.mean() >= 50]
        return record_of(
            **{n: np.mean(x, 0) for n, x in models.items()}
        ), MetricRecord()


def test_clients_may_be_sent_several_models_at_once() -> None:
    first = np.zeros(300, np.float32)
    plain, compressed = plain_and_compressed(
        lambda: Pair(fraction_evaluate=0.0),
        lambda mods: app_of(lambda a, partition: {"w": a["w"] + partition}, mods),
        {},
        arrays=record_of(low=first, high=first + 100),
        num_rounds=4,
    )
    assert distance(plain, compressed) < 1e-6


class HeteroFL(PerClient):
    """Sends weak clients a slice, and averages entries over their holders."""

    def made_for(self, place: int) -> Arrays:
        return {"w": self.model["w"][: DIM // 2] if place % 2 else self.model["w"]}

    def aggregate_train(self, server_round, replies):
        total, count = np.zeros(DIM), np.zeros(DIM)
        for reply in replies:
            part = reply.content["arrays"]["w"].numpy()
            total[: len(part)] += part
            count[: len(part)] += 1
        return record_of(w=(total / count).astype(np.float32)), MetricRecord()


def test_weak_clients_may_train_a_narrower_model() -> None:
    def step(arrays: Arrays, partition: int) -> Arrays:
        target = np.arange(len(arrays["w"]), dtype=np.float32) + partition
        return {"w": arrays["w"] + (target - arrays["w"]) / 4}

    plain, compressed = plain_and_compressed(
        HeteroFL, lambda mods: app_of(step, mods), num_rounds=6
    )
    assert distance(plain, compressed) < 1e-6


class Blocks(FedAvg):
    """Trains a shared layer, and one of four blocks in each round."""

    def configure_train(self, server_round, arrays, config, grid):
        self.model = arrays
        part = {n: arrays[n] for n in ("common", f"block{server_round % 4}")}
        return super().configure_train(server_round, ArrayRecord(part), config, grid)

    def aggregate_train(self, server_round, replies):
        arrays, metrics = super().aggregate_train(server_round, replies)
        return ArrayRecord({**self.model, **arrays}), metrics


@pytest.mark.parametrize("settings", LOSSLESS)
def test_each_round_may_train_other_arrays(settings) -> None:
    names = ("common", *(f"block{i}" for i in range(4)))
    plain, compressed = plain_and_compressed(
        lambda: Blocks(fraction_evaluate=0.0),
        lambda mods: app_of(lambda a, _: {n: x + 1 for n, x in a.items()}, mods),
        settings,
        num_rounds=12,
        num_nodes=2,
        arrays=record_of(**{name: np.zeros(300, np.float32) for name in names}),
    )
    assert [float(a.numpy().mean()) for a in compressed.values()] == [12, 3, 3, 3, 3]
    assert plain == compressed


class Adding(FedAvg):
    """Adds the mean of the clients' deltas to the model."""

    def configure_train(self, server_round, arrays, config, grid):
        self.model = arrays["w"].numpy()
        return super().configure_train(server_round, arrays, config, grid)

    def aggregate_train(self, server_round, replies):
        arrays, metrics = super().aggregate_train(server_round, replies)
        return record_of(w=self.model + arrays["w"].numpy()), metrics


def test_clients_may_reply_with_deltas_instead_of_models() -> None:
    """Deltas are detected after two rounds, and then compressed like other updates."""
    rng = np.random.default_rng(0)
    targets = rng.normal(size=2000) + 0.2 * rng.normal(size=(NUM_NODES, 2000))

    def step(arrays: Arrays, partition: int) -> Arrays:
        return {"w": ((targets[partition] - arrays["w"]) / 4).astype(np.float32)}

    strategy = Compressed(
        Adding(fraction_evaluate=0.0), "*: topk(fraction=0.2)", seed=0
    )
    arrays = record_of(w=np.ones(2000, np.float32))
    found = train(strategy, app_of(step), arrays=arrays, num_rounds=25).arrays
    assert distance(record_of(w=targets.mean(0)), found) < 0.1
    last = strategy.ledger.rounds()[-1]
    assert last["bytes_up"] < 0.5 * last["bytes_up_dense"]


def test_requested_statistics_are_not_treated_as_updates() -> None:
    """Newton's method needs this round's exact sums, without error feedback."""

    def data(partition: int) -> tuple[np.ndarray, np.ndarray]:
        rng = np.random.default_rng(partition)
        x = rng.normal(size=(100, 8))
        return x, x.sum(1) + 2 * rng.logistic(size=100) > 0

    def sums(arrays: Arrays, partition: int) -> Arrays:
        x, y = data(partition)
        p = 1 / (1 + np.exp(-x @ arrays["beta"]))
        return {"gradient": x.T @ (y - p), "hessian": (x.T * (p * (1 - p))) @ x}

    grid: Grid = CompressedGrid(LoopbackGrid(app_of(sums), 3))
    beta = np.zeros(8)
    for _ in range(8):
        content = RecordDict({"arrays": record_of(beta=beta)})
        messages = [Message(content, node, "train") for node in grid.get_node_ids()]
        found = [reply.content["arrays"] for reply in grid.send_and_receive(messages)]
        gradient, hessian = (
            np.sum([arrays[name].numpy() for arrays in found], 0)
            for name in ("gradient", "hessian")
        )
        beta = beta + np.linalg.solve(hessian, gradient)
    final_gradient = sum(
        sums({"beta": beta}, partition)["gradient"] for partition in range(3)
    )
    assert np.linalg.norm(final_gradient) < 1e-9


class Lottery(FedAvg):
    """Averages each entry over the clients that have not pruned it (LotteryFL)."""

    def aggregate_train(self, server_round, replies):
        found = [reply.content["arrays"] for reply in replies]
        kept = np.maximum(np.sum([arrays["mask"].numpy() for arrays in found], 0), 1)
        total = np.sum([arrays["w"].numpy() for arrays in found], 0)
        return record_of(w=(total / kept).astype(np.float32)), MetricRecord()


def test_clients_may_prune_different_entries() -> None:
    """Pruned entries must arrive as 0, or they bias the other clients' mean."""

    def step(arrays: Arrays, partition: int) -> Arrays:
        mask = (np.arange(400) + partition) % 4 != 0
        w = arrays["w"] + np.float32(0.3) * (5 + partition - arrays["w"])
        return {"w": w * mask, "mask": mask.astype(np.float32)}

    plain, compressed = plain_and_compressed(
        lambda: Lottery(fraction_evaluate=0.0),
        lambda mods: app_of(step, mods),
        {"uplink": UPLINK},
        arrays=record_of(w=np.ones(400, np.float32)),
        num_rounds=10,
    )
    assert distance(plain, compressed) < 1e-6


class Prototypes(FedAvg):
    """Averages each class prototype over the clients that have the class."""

    def aggregate_train(self, server_round, replies):
        found = [reply.content["arrays"]["w"].numpy() for reply in replies]
        known = np.maximum(np.sum([x.any(1) for x in found], 0), 1)
        return record_of(w=np.sum(found, 0) / known[:, None]), MetricRecord()


def test_constant_replies_do_not_accumulate_error() -> None:
    """Each client sends the same prototypes in every round."""
    classes = np.random.default_rng(0).normal(size=(NUM_NODES, 8)).astype(np.float32)

    def step(arrays: Arrays, partition: int) -> Arrays:
        has_class = (np.arange(NUM_NODES) - partition) % NUM_NODES < 2
        return {"w": classes * has_class[:, None]}

    plain, compressed = plain_and_compressed(
        lambda: Prototypes(fraction_evaluate=0.0),
        lambda mods: app_of(step, mods),
        {},
        arrays=record_of(w=np.zeros_like(classes)),
        num_rounds=25,
    )
    assert distance(plain, compressed) < 1e-6


def pruned(arrays: Arrays, partition: int) -> Arrays:
    """Apply a pruning mask from the third round on, like torch.nn.utils.prune."""
    keeps = np.arange(400) % 10 < 3 if arrays["round"] >= 2 else np.ones(400)
    return {
        "w": (arrays["w"] + 1) * keeps.astype(np.float32),
        "w_mask": keeps.astype(np.float32),
        "round": arrays["round"] + 1,
    }


def observed(arrays: Arrays, partition: int) -> Arrays:
    """Track the minimum input, like an observer in quantization-aware training."""
    low = np.minimum(arrays["low"], np.float32(-1 - partition))
    return {"w": arrays["w"] + 1, "low": low}


@pytest.mark.parametrize("name", ["masks", "infinite numbers"])
def test_masks_and_observed_ranges_arrive_without_delay(name: str) -> None:
    w = np.zeros(400, np.float32)
    if name == "masks":
        step, exact = pruned, "w_mask"
        arrays = record_of(w=w, w_mask=np.ones(400, np.float32), round=np.array(0))
    else:
        step, exact = observed, "low"
        arrays = record_of(w=w, low=np.float32(np.inf))

    def app(mods: list[Mod]) -> ClientApp:
        return app_of(step, mods)

    for num_rounds in (1, 3, 6):
        plain, compressed = plain_and_compressed(
            FedAvg, app, {}, arrays=arrays, num_rounds=num_rounds
        )
        # Flower sums in float32.
        np.testing.assert_allclose(
            compressed[exact].numpy(), plain[exact].numpy(), 1e-5
        )


def test_a_rollback_also_discards_the_residuals_of_the_harmful_update():
    start, direction = np.random.default_rng(0).normal(size=(2, 40, 50)).astype("f4")
    models = []

    def step(arrays, _):
        server_round = len(models)
        if np.linalg.norm(arrays["w"] - start) > 0.01 * np.linalg.norm(direction):
            raise RuntimeError("cannot train")
        return {"w": arrays["w"] + (0.3 if server_round == 3 else 1e-4) * direction}

    Compressed(FedAvg(fraction_evaluate=0.0), "*: topk(fraction=0.1)").start(
        LoopbackGrid(app_of(step), 2),
        record_of(w=start),
        num_rounds=16,
        evaluate_fn=lambda _, arrays: models.append(arrays["w"].numpy()),
    )
    # Only the 13 small steps can remain.
    assert np.linalg.norm(models[-1] - start) < 13e-4 * np.linalg.norm(direction)
