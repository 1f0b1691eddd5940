"""Clustering, prototypes and distillation reach their optimum, also when compressed.

The optima are known and well separated, so that no run depends on luck. As in
test_apps.py, each app uses the settings that docs/guide/limits.md advises.
"""

from collections.abc import Callable, Mapping

import numpy as np
import pytest
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg, Result

from fl_lowrank.clients import CompressionMod
from fl_lowrank.strategies import Compressed
from fl_lowrank.tools.testing import LoopbackGrid
from tests.support.list_apps import check_ledger
from tests.support.small_runs import app_of, partition_of, record_of

NUM_CLIENTS, NUM_ROUNDS, SIZE = 6, 20, 400
Arrays = dict[str, np.ndarray]


def normal(*seed: int, size: tuple[int, ...] = (SIZE,)) -> np.ndarray:
    return np.random.default_rng(seed).normal(size=size).astype(np.float32)


#: The centers of two groups of clients. Each client's optimum is near its center.
GROUPS = 3 * normal(0), 3 * normal(1)
CLIENT_OPTIMA = [GROUPS[i % 2] + 0.2 * normal(2, i) for i in range(NUM_CLIENTS)]
OPTIMA = [np.mean(CLIENT_OPTIMA[group::2], 0) for group in (0, 1)]


def trained(model: np.ndarray, partition: int) -> np.ndarray:
    return model + np.float32(0.3) * (CLIENT_OPTIMA[partition] - model)


def nearest(models: Mapping[str, np.ndarray], partition: int) -> str:
    """Return the name of the model with the lowest loss."""
    return min(
        models,
        key=lambda n: float(np.linalg.norm(models[n] - CLIENT_OPTIMA[partition])),
    )


def to_numpy(record: ArrayRecord) -> Arrays:
    return {name: array.numpy() for name, array in record.items()}


def relative_error(models: list[np.ndarray], optima: list[np.ndarray]) -> float:
    """Return the distance to the optima, relative to their norm."""
    return float(np.linalg.norm(np.subtract(models, optima)) / np.linalg.norm(optima))


# Clustering (IFCA): clients receive all models, and train the one with the lowest loss.


def train_best_model(message: Message, context: Context) -> Arrays:
    models, partition = to_numpy(message.content["arrays"]), partition_of(context)
    chosen = nearest(models, partition)
    return {chosen: trained(models[chosen], partition)}


def train_best_record(message: Message, context: Context) -> Arrays:
    """Receive each model in a separate record, and reply without naming the choice."""
    records = message.content.array_records.items()
    models, partition = {k: r["w"].numpy() for k, r in records}, partition_of(context)
    return {"w": trained(models[nearest(models, partition)], partition)}


class Clusters(FedAvg):
    """Averages each model over the clients that chose it."""

    def configure_train(self, server_round, arrays, config, grid):
        self.models = arrays
        return super().configure_train(server_round, arrays, config, grid)

    def aggregate_train(self, server_round, replies):
        found = [reply.content["arrays"] for reply in replies]
        means = {
            name: np.mean([r[name].numpy() for r in found if name in r], 0)
            for name in self.models
            if any(name in r for r in found)
        }
        return ArrayRecord({**self.models, **record_of(**means)}), MetricRecord()


class ClustersInRecords(Clusters):
    """Sends each model in a separate record, and infers which one a client trained."""

    def configure_train(self, server_round, arrays, config, grid):
        messages = list(super().configure_train(server_round, arrays, config, grid))
        records = {name: record_of(w=x) for name, x in to_numpy(arrays).items()}
        for message in messages:
            message.content = RecordDict({**records, "config": config})
        return messages

    def aggregate_train(self, server_round, replies):
        models, found = to_numpy(self.models), {name: [] for name in self.models}
        for reply in replies:
            new = reply.content["arrays"]["w"].numpy()
            found[min(models, key=lambda n: np.linalg.norm(models[n] - new))].append(
                new
            )
        return record_of(**{n: np.mean(x, 0) for n, x in found.items()}), MetricRecord()


class Grouped(FedAvg):
    """Groups clients by the directions of their first updates (FedGroup)."""

    groups: dict[int, int] | None = None

    def configure_train(self, server_round, arrays, config, grid):
        self.models = to_numpy(arrays)
        messages = list(super().configure_train(server_round, arrays, config, grid))
        for message in messages:
            group = (self.groups or {}).get(message.metadata.dst_node_id, 0)
            model = record_of(w=self.models[f"group{group}"])
            message.content = RecordDict({"arrays": model, "config": config})
        return messages

    def aggregate_train(self, server_round, replies):
        new = {
            r.metadata.src_node_id: r.content["arrays"]["w"].numpy() for r in replies
        }
        if self.groups is None:
            first = self.models["group0"]
            moves = {node: model - first for node, model in new.items()}
            one = moves[min(moves)]
            self.groups = {
                node: int(move @ one < 0.5 * one @ one) for node, move in moves.items()
            }
        return record_of(
            **{
                f"group{group}": np.mean(
                    [new[n] for n in new if self.groups[n] == group], 0
                )
                for group in (0, 1)
            }
        ), MetricRecord()


def group_error(result: Result, states: list[RecordDict]) -> float:
    models = [array.numpy() for array in result.arrays.values()]
    return min(relative_error(models, OPTIMA), relative_error(models[::-1], OPTIMA))


# Prototypes (FedProto): each client sends the prototypes of its own classes. Its sensor
# has an unknown gain, which it estimates from the global prototypes.

CLASSES = 5 + normal(3, size=(NUM_CLIENTS, 16))


def prototypes(message: Message, context: Context) -> Arrays:
    partition = partition_of(context)
    classes = [f"class{(partition + i) % NUM_CLIENTS}" for i in range(3)]
    seen = {name: CLASSES[int(name[5:])] * (1 + partition) for name in classes}
    global_prototypes = to_numpy(message.content["arrays"])
    gain = 1.0
    if all(global_prototypes[name].any() for name in classes):
        gain = sum(global_prototypes[n] @ seen[n] for n in classes) / sum(
            seen[n] @ seen[n] for n in classes
        )
    context.state["model"] = record_of(gain=np.array(gain))
    return {name: np.float32(gain) * x for name, x in seen.items()}


def gain_error(result: Result, states: list[RecordDict]) -> float:
    """Return the relative spread of the clients' gains after calibration."""
    gains = [float(s["model"]["gain"].numpy()) * (1 + i) for i, s in enumerate(states)]
    return float(np.std(gains) / np.mean(gains))


# Distillation (FedMD): clients exchange their predictions on shared inputs. Each
# client's data is biased, and the biases cancel on average.

INPUTS, TRUTH = normal(4, size=(SIZE, 10)), normal(5, size=(10,))
BIAS = [normal(6, i, size=(10,)) for i in range(NUM_CLIENTS)]
LOCAL = [TRUTH + bias - np.mean(BIAS, 0) for bias in BIAS]


def distilled(message: Message, context: Context) -> Arrays:
    """Fit the local data and, with ten times the weight, the averaged predictions."""
    labels, weights = (
        message.content["arrays"]["labels"].numpy(),
        LOCAL[partition_of(context)],
    )
    if labels.any():
        consensus = np.linalg.lstsq(INPUTS, labels, rcond=None)[0]
        weights = (weights + 10 * consensus) / 11
    context.state["model"] = record_of(w=weights)
    return {"labels": (INPUTS @ weights).astype(np.float32)}


def local_model_error(result: Result, states: list[RecordDict]) -> float:
    """Return the error of the clients' local models, relative to their optima."""
    best = [(local + 10 * TRUTH) / 11 for local in LOCAL]
    return relative_error([s["model"]["w"].numpy() for s in states], best)


Client = Callable[[Message, Context], Arrays]
ErrorMetric = Callable[[Result, list[RecordDict]], float]
TWO_MODELS = record_of(group0=GROUPS[0] / 2, group1=GROUPS[1] / 2)
ZERO_MODELS = record_of(
    group0=np.zeros(SIZE, np.float32), group1=np.zeros(SIZE, np.float32)
)
ZERO_PROTOTYPES = record_of(
    **{f"class{i}": np.zeros(16, np.float32) for i in range(NUM_CLIENTS)}
)
APPS: dict[str, tuple[type[FedAvg], Client, ArrayRecord, ErrorMetric]] = {
    "clusters": (Clusters, train_best_model, TWO_MODELS, group_error),
    "clusters in records": (
        ClustersInRecords,
        train_best_record,
        TWO_MODELS,
        group_error,
    ),
    "groups by updates": (
        Grouped,
        lambda m, c: {"w": trained(m.content["arrays"]["w"].numpy(), partition_of(c))},
        ZERO_MODELS,
        group_error,
    ),
    "prototypes": (Clusters, prototypes, ZERO_PROTOTYPES, gain_error),
    "distillation": (
        FedAvg,
        distilled,
        record_of(labels=np.zeros(SIZE, np.float32)),
        local_model_error,
    ),
}


@pytest.mark.parametrize("name", APPS)
def test_the_app_reaches_its_optimum(name: str) -> None:
    make, client, arrays, measure_error = APPS[name]
    errors, sizes = [], []
    for compressed in (False, True):
        app = ClientApp(mods=[CompressionMod()] if compressed else [])

        @app.train()
        def train(message: Message, context: Context) -> Message:
            metrics = MetricRecord({"num-examples": 10})
            content = {
                "arrays": record_of(**client(message, context)),
                "metrics": metrics,
            }
            return Message(RecordDict(content), reply_to=message)

        grid = LoopbackGrid(app, NUM_CLIENTS)
        strategy = make(fraction_evaluate=0.0)
        if compressed:
            strategy = Compressed(
                strategy, exact=["*"] if name == "prototypes" else (), seed=0
            )
        result = strategy.start(grid, arrays, num_rounds=NUM_ROUNDS)
        states = [grid.contexts[node].state for node in grid.node_ids]
        errors.append(measure_error(result, states))
        sizes.append(grid.array_bytes_up + grid.array_bytes_down)
    check_ledger(strategy.ledger, counted=sizes[1], plain=sizes[0])
    plain, compressed_error = errors
    assert plain < 0.01
    assert compressed_error < 0.1, f"{compressed_error:.4f}, plain {plain:.4f}"


def test_ef21_supports_a_strategy_that_keeps_each_clients_last_model() -> None:
    """With ``ef`` the error of a client's last reply would stay in the mean forever."""
    optima = (
        np.random.default_rng(0).normal(size=(NUM_CLIENTS, 4000)).astype(np.float32)
    )

    class KeepsLastModels(FedAvg):
        last: dict[int, np.ndarray]

        def configure_train(self, server_round, *arguments):
            messages = super().configure_train(server_round, *arguments)
            ordered = sorted(messages, key=lambda m: m.metadata.dst_node_id)
            return ordered if server_round <= 20 else ordered[:1]

        def aggregate_train(self, server_round, replies):
            for reply in replies:
                model = reply.content["arrays"]["w"].numpy()
                self.last[reply.metadata.src_node_id] = model
            return record_of(w=np.mean(list(self.last.values()), axis=0)), None

    def step(arrays: Arrays, partition: int) -> Arrays:
        return {"w": (arrays["w"] + optima[partition]) / 2}

    inner = KeepsLastModels(fraction_evaluate=0.0)
    inner.last = {}
    strategy = Compressed(inner, feedback="ef21", memory="per-node", seed=0)
    initial = record_of(w=np.zeros(4000, np.float32))
    result = strategy.start(LoopbackGrid(app_of(step), NUM_CLIENTS), initial, 23)
    pooled = optima.mean(axis=0)
    distance = np.linalg.norm(result.arrays["w"].numpy() - pooled)
    assert distance < 0.02 * np.linalg.norm(pooled)
