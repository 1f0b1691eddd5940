"""Apps that exchange more than one global model keep their accuracy when compressed.

As in test_apps.py, each app uses the settings that docs/guide/limits.md advises.
"""

from collections.abc import Callable, Mapping

import numpy as np
import pytest
import torch
from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.serverapp import Grid
from flwr.serverapp.strategy import FedAvg, Result
from sklearn.datasets import load_diabetes
from torch import nn

from fl_lowrank.strategies import CompressedGrid
from tests.support.digit_apps import (
    NUM_CLIENTS,
    NUM_ROUNDS,
    PARTS,
    App,
    X,
    Y,
    accuracy,
    averaging,
    check,
    client_accuracy,
    network,
    plain_accuracy,
    plain_arrays,
    pytorch,
    sgd,
    with_strategy,
)
from tests.support.small_runs import partition_of, record_of

Arrays = Mapping[str, np.ndarray]


def send_models(grid: Grid, models: Mapping[int, ArrayRecord]) -> dict[int, RecordDict]:
    """Send each node its model, and return the successful replies by node ID."""
    messages = [
        Message(RecordDict({"arrays": arrays, "config": ConfigRecord()}), node, "train")
        for node, arrays in models.items()
    ]
    replies = grid.send_and_receive(messages)
    return {r.metadata.src_node_id: r.content for r in replies if not r.has_error()}


def mean(contents: list[RecordDict], key: str = "arrays") -> ArrayRecord:
    """Average the models, weighted by the clients' numbers of examples."""
    weights = [content["metrics"]["num-examples"] for content in contents]
    names = contents[0][key].keys()
    return record_of(
        **{
            name: np.average(
                [content[key][name].numpy() for content in contents], 0, weights
            ).astype(np.float32)
            for name in names
        }
    )


def with_loop(loop: Callable[[Grid, ArrayRecord], Result], **settings: object):
    """Return a function that runs a custom loop, with or without `CompressedGrid`."""

    def run(grid: Grid, arrays: ArrayRecord, compressed: bool) -> Result:
        return loop(CompressedGrid(grid, **settings) if compressed else grid, arrays)

    return run


# Newton's method on summed derivatives: Cox regression of disease progression.

FEATURES, TIMES = load_diabetes(return_X_y=True)
FEATURES = FEATURES / FEATURES.std(0)
ORDER = np.random.default_rng(0).permutation(len(TIMES))


def cox(message, context, x, y):
    """Return gradient and Hessian of the partial likelihood of a client's patients."""
    beta = message.content["arrays"]["beta"].numpy()
    patients = ORDER[partition_of(context) : 300 : NUM_CLIENTS]
    patients = patients[np.argsort(-TIMES[patients])]  # each risk set is now a prefix
    features, risk = FEATURES[patients], np.exp(FEATURES[patients] @ beta)
    total = np.cumsum(risk)
    first = np.cumsum(risk[:, None] * features, 0) / total[:, None]
    squares = features[:, :, None] * features[:, None, :] * risk[:, None, None]
    second = np.cumsum(squares, 0) / total[:, None, None]
    hessian = second - first[:, :, None] * first[:, None, :]
    sums = {"gradient": (features - first).sum(0), "hessian": hessian.sum(0)}
    return {"arrays": record_of(**sums)}


def newton_step(beta: np.ndarray, contents: list[RecordDict]) -> np.ndarray:
    gradient, hessian = (
        np.sum([content["arrays"][name].numpy() for content in contents], 0)
        for name in ("gradient", "hessian")
    )
    return beta + np.linalg.solve(hessian, gradient)


def newton_loop(grid: Grid, arrays: ArrayRecord) -> Result:
    for _ in range(6):
        contents = list(
            send_models(grid, dict.fromkeys(grid.get_node_ids(), arrays)).values()
        )
        arrays = record_of(beta=newton_step(arrays["beta"].numpy(), contents))
    return Result(arrays)


class Newton(FedAvg):
    """Takes a Newton step instead of averaging."""

    def configure_train(self, server_round, arrays, config, grid):
        self.beta = arrays["beta"].numpy()
        return super().configure_train(server_round, arrays, config, grid)

    def aggregate_train(self, server_round, replies):
        contents = [reply.content for reply in replies if not reply.has_error()]
        beta = newton_step(self.beta, contents)
        return record_of(beta=beta), MetricRecord({"replies": len(contents)})


def concordance(result: Result) -> float:
    """Return the fraction of held-out patient pairs that are ranked correctly."""
    rest = ORDER[300:]
    risk = FEATURES[rest] @ result.arrays["beta"].numpy()
    earlier = TIMES[rest][:, None] < TIMES[rest][None, :]
    return float((risk[:, None] > risk[None, :])[earlier].mean())


# Vertical FL: each client has some features of all samples, the server has the labels.


def bottom() -> nn.Module:
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(1)
        return nn.Sequential(nn.Linear(64 // NUM_CLIENTS, 16), nn.ReLU())


def vertical(message, context, x, y):
    """Backpropagate the server's gradient, take a step, and embed all samples."""
    model = bottom()
    if "model" in context.state:
        model.load_state_dict(context.state["model"].to_torch_state_dict())
    columns = np.array_split(np.arange(64), NUM_CLIENTS)[partition_of(context)]
    embedding = model(torch.from_numpy(X[:, columns]))
    gradient = message.content["arrays"]["embedding"].numpy()
    embedding.backward(torch.from_numpy(gradient.copy()))
    with torch.no_grad():
        for p in model.parameters():
            p -= 0.5 * p.grad
        embedding = model(torch.from_numpy(X[:, columns]))
    context.state["model"] = ArrayRecord(model.state_dict())
    return {"arrays": record_of(embedding=embedding.numpy())}


def vertical_loop(grid: Grid, arrays: ArrayRecord) -> Result:
    torch.manual_seed(0)
    top = nn.Linear(16 * NUM_CLIENTS, 10)
    labels, test_accuracy = torch.from_numpy(Y), 0.0
    sent = dict.fromkeys(grid.get_node_ids(), arrays)
    for _ in range(3 * NUM_ROUNDS):
        contents = send_models(grid, sent)
        parts = {
            node: torch.tensor(c["arrays"]["embedding"].numpy(), requires_grad=True)
            for node, c in sorted(contents.items())
        }
        out = top(torch.cat(list(parts.values()), 1))
        test_accuracy = float((out.argmax(1) == labels)[1400:].float().mean())
        top.zero_grad()
        nn.functional.cross_entropy(out[:1400], labels[:1400]).backward()
        with torch.no_grad():
            for p in top.parameters():
                p -= 0.5 * p.grad
        sent = {node: record_of(embedding=x.grad.numpy()) for node, x in parts.items()}
    return Result(
        arrays, evaluate_metrics_serverapp={1: MetricRecord({"right": test_accuracy})}
    )


def server_accuracy(result: Result) -> float:
    (metrics,) = result.evaluate_metrics_serverapp.values()
    return float(metrics["right"])


# Hierarchical FL: each region averages twice per global average.


def hierarchical(grid: Grid, arrays: ArrayRecord) -> Result:
    nodes = sorted(grid.get_node_ids())
    regions = nodes[::2], nodes[1::2]
    for _ in range(NUM_ROUNDS // 2):
        models = [arrays, arrays]
        for _ in range(2):
            sent = {n: m for r, m in zip(regions, models, strict=True) for n in r}
            found = send_models(grid, sent)
            models = [mean([found[n] for n in region]) for region in regions]
        halves = [{k: a.numpy() for k, a in model.items()} for model in models]
        arrays = record_of(**{k: (halves[0][k] + halves[1][k]) / 2 for k in arrays})
    return Result(arrays)


# FedBuff: the server takes a step after every three replies, however stale they are.


def buffered(grid: Grid, arrays: ArrayRecord) -> Result:
    sent: dict[str, tuple[int, ArrayRecord]] = {}
    buffer, version = [], 0

    def push(node: int) -> None:
        content = RecordDict({"arrays": arrays, "config": ConfigRecord()})
        (key,) = grid.push_messages([Message(content, node, "train")])
        sent[key] = version, arrays

    for node in grid.get_node_ids():
        push(node)
    rng = np.random.default_rng(0)
    while version < NUM_ROUNDS:
        key = sorted(sent)[rng.integers(len(sent))]  # a random client finishes
        for reply in grid.pull_messages([key]):
            start_version, before = sent.pop(key)
            weight = (1 + version - start_version) ** -0.5
            new = reply.content["arrays"]
            buffer.append(
                {k: weight * (new[k].numpy() - before[k].numpy()) for k in new}
            )
            if len(buffer) == 3:
                arrays = record_of(
                    **{
                        k: a.numpy() + np.mean([u[k] for u in buffer], 0)
                        for k, a in arrays.items()
                    }
                )
                buffer, version = [], version + 1
            push(reply.metadata.src_node_id)
    return Result(arrays)


# Federated distillation: clients keep their models, and exchange soft labels.


def load_local_model(context) -> nn.Sequential:
    model = network()
    if "model" in context.state:
        model.load_state_dict(context.state["model"].to_torch_state_dict())
    return model


def soft_labels(message, context, x, y):
    """Train on the averaged logits of public images, then on the local data."""
    model = load_local_model(context)
    mean_logits = torch.from_numpy(message.content["arrays"]["logits"].numpy().copy())
    public = torch.from_numpy(X[:300])
    if mean_logits.any():
        optimizer = torch.optim.SGD(model.parameters(), 0.2)
        for _ in range(10):
            optimizer.zero_grad()
            nn.functional.cross_entropy(
                model(public), mean_logits.softmax(1)
            ).backward()
            optimizer.step()
    sgd(model, x, y)
    context.state["model"] = ArrayRecord(model.state_dict())
    with torch.no_grad():
        logits = model(public).numpy()
    metrics = MetricRecord({"accuracy": accuracy(model)})
    return {"arrays": record_of(logits=logits), "metrics": metrics}


# A recommender: item vectors are shared, and user vectors stay on the clients. Users
# are images and items are pixels; each user has rated half of the items.


def ratings(partition: int) -> tuple[np.ndarray, np.ndarray]:
    images = X[PARTS[partition]]
    return images, np.random.default_rng(partition).random(images.shape) < 0.5


def recommender(message, context, x, y):
    items = message.content["arrays"]["items"].numpy().astype(np.float64)
    rated, seen = ratings(partition_of(context))
    users = np.zeros((len(rated), items.shape[1]))
    if "users" in context.state:
        users = context.state["users"]["vectors"].numpy().copy()
    for _ in range(5):
        for i, (row, known) in enumerate(zip(rated, seen, strict=True)):
            a = items[known]
            users[i] = np.linalg.solve(
                a.T @ a + 0.1 * np.eye(a.shape[1]), a.T @ row[known]
            )
        error = seen * (users @ items.T - rated)
        items = items - 0.5 * (error.T @ users) / (seen.T @ users**2 + 1.0)
    context.state["users"] = record_of(vectors=users)
    correlation = np.corrcoef((users @ items.T)[~seen], rated[~seen])[0, 1]
    metrics = MetricRecord({"accuracy": float(correlation)})
    return {"arrays": record_of(items=items.astype(np.float32)), "metrics": metrics}


def initial_items() -> ArrayRecord:
    return record_of(items=np.random.default_rng(0).random((64, 8)).astype(np.float32))


APPS: dict[str, App] = {
    "Cox regression": App(
        cox,
        with_loop(newton_loop),
        lambda: record_of(beta=np.zeros(10)),
        concordance,
        1e-6,
    ),
    "Newton's steps in a strategy": App(
        cox,
        with_strategy(Newton),
        lambda: record_of(beta=np.zeros(10)),
        concordance,
        1e-6,
    ),
    "vertical": App(
        vertical,
        with_loop(vertical_loop, exact=["*"]),
        lambda: record_of(embedding=np.zeros((len(X), 16), np.float32)),
        server_accuracy,
    ),
    "hierarchical": App(pytorch, with_loop(hierarchical), plain_arrays, plain_accuracy),
    "FedBuff": App(pytorch, with_loop(buffered), plain_arrays, plain_accuracy),
    "soft labels": App(
        soft_labels,
        with_strategy(averaging),
        lambda: record_of(logits=np.zeros((300, 10), np.float32)),
        client_accuracy,
    ),
    "recommender": App(
        recommender, with_strategy(averaging), initial_items, client_accuracy
    ),
}


@pytest.mark.parametrize("name", APPS)
def test_compression_preserves_accuracy(name: str) -> None:
    check(APPS[name])
