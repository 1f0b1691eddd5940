"""Compression is transparent: an app behaves as it does with plain Flower."""

import copy
import pickle
from collections.abc import Iterable
from functools import partial

import numpy as np
import pytest
import torch
from flwr.app import (
    Array,
    ArrayRecord,
    ConfigRecord,
    Context,
    Message,
    MetricRecord,
    RecordDict,
)
from flwr.serverapp import Grid
from flwr.serverapp.strategy import FedAvg, FedMedian, Result, Strategy

from fl_lowrank.clients import CompressionMod
from fl_lowrank.flower.internals import ClientAppCallable, Mod
from fl_lowrank.flower.lazy_record import create_lazy_record
from fl_lowrank.strategies import Compressed, CompressedGrid
from fl_lowrank.tools.testing import LoopbackGrid
from tests.support.small_runs import (
    DIM,
    NUM_NODES,
    Arrays,
    Overriding,
    app_of,
    distance,
    fedavg_by_hand,
    initial_arrays,
    partition_of,
    plain_and_compressed,
    quadratic_app,
    record_of,
    train,
    with_examples,
)

Metrics = dict[str, float | list[float]]


def adding(metrics_of) -> Mod:
    """Return a mod that adds ``metrics_of(partition)`` to a client's metrics."""

    def mod(
        message: Message, context: Context, call_next: ClientAppCallable
    ) -> Message:
        reply = call_next(message, context)
        reply.content["metrics"].update(metrics_of(partition_of(context)))
        return reply

    return mod


def reporting(metrics_of):
    """Return a factory of apps whose clients report these extra metrics."""
    return lambda mods: quadratic_app([*mods, adding(metrics_of)])


def f1_of_classes(partition: int) -> Metrics:
    """Return metrics for the two classes that a client has."""
    return {f"f1-{partition}": 0.5, f"f1-{(partition + 1) % NUM_NODES}": 0.5}


def losses_of_batches(partition: int) -> Metrics:
    return {"losses": [0.1] * (partition + 1)}


def count(records: list[RecordDict], key: str) -> MetricRecord:
    return MetricRecord({"clients": len(records)})


def make_counting() -> Strategy:
    return FedAvg(fraction_evaluate=0.0, train_metrics_aggr_fn=count)


def make_custom_mean() -> Strategy:
    return CustomMean(fraction_evaluate=0.0)


class CustomMean(FedAvg):
    """Averages all arrays with custom code, and ignores the clients' metrics."""

    def aggregate_train(self, server_round, replies):
        models = [r.content["arrays"] for r in replies]
        means = {n: np.mean([m[n].numpy() for m in models], 0) for n in models[0]}
        return record_of(**means), MetricRecord()


@pytest.mark.parametrize(
    ("make", "metrics_of"),
    [
        (make_counting, losses_of_batches),
        (make_custom_mean, losses_of_batches),
        (make_custom_mean, f1_of_classes),
    ],
)
def test_clients_may_report_differing_metrics(make, metrics_of) -> None:
    plain, compressed = plain_and_compressed(make, reporting(metrics_of), num_rounds=4)
    assert distance(plain, compressed) < 1e-6


def test_mismatched_metric_keys_raise_as_in_plain_flower() -> None:
    for strategy, mods in (
        (make_counting(), []),
        (Compressed(make_counting(), "identity()", seed=0), [CompressionMod()]),
    ):
        with pytest.raises(Exception, match="the same keys"):
            train(strategy, reporting(f1_of_classes)(mods))


@pytest.mark.parametrize("undefined", [1, NUM_NODES])
@pytest.mark.parametrize("make", [FedAvg, FedMedian, Overriding])
def test_a_nan_metric_does_not_discard_an_update(
    make: type[Strategy], undefined: int
) -> None:
    """An example is the AUC of a client that has only one class."""

    def auc(partition: int) -> Metrics:
        return {"auc": float("nan") if partition < undefined else 0.7}

    settings = {"uplink": "identity()", "feedback": "plain"}
    plain, compressed = plain_and_compressed(
        make, reporting(auc), settings, num_rounds=4
    )
    assert distance(plain, compressed) < 1e-6


def test_a_model_trained_on_zero_examples_counts_in_a_median() -> None:
    no_data = with_examples(lambda partition, _: 0 if partition == 0 else 10)
    plain, compressed = plain_and_compressed(
        FedMedian, lambda mods: quadratic_app([*mods, no_data]), num_rounds=4
    )
    assert distance(plain, compressed) < 1e-6


class Contribution(FedAvg):
    """Weights replies by a metric that it computes on the server."""

    def __init__(self) -> None:
        super().__init__(fraction_evaluate=0.0, weighted_by_key="share")

    def aggregate_train(self, server_round, replies):
        replies = list(replies)
        for reply in replies:
            reply.content["metrics"]["share"] = reply.content["metrics"]["loss"] ** 2
        return super().aggregate_train(server_round, replies)


def test_a_strategy_may_compute_its_own_weights() -> None:
    plain, compressed = plain_and_compressed(Contribution, num_rounds=4)
    assert distance(plain, compressed) < 1e-6


class Scaled(FedAvg):
    """Multiplies the model by a number that the app may set."""

    step = 1.0

    def aggregate_train(self, server_round, replies):
        arrays, metrics = super().aggregate_train(server_round, replies)
        return record_of(w=arrays["w"].numpy() * np.float32(self.step)), metrics


def test_an_attribute_that_an_app_sets_reaches_its_strategy() -> None:
    strategy = Compressed(Scaled(), "identity()", seed=0)
    strategy.step = 0.0
    assert not train(strategy).arrays["w"].numpy().any()
    assert strategy.step == 0.0


def test_user_callbacks_keep_the_apps_default_device() -> None:
    found = dict[str, str]()

    def record_device(caller: str) -> None:
        found[caller] = torch.empty(0).device.type

    class Recording(FedAvg):
        def configure_train(self, *args: object) -> object:
            record_device("configure")
            return super().configure_train(*args)

        def aggregate_train(self, *args: object) -> object:
            record_device("aggregate")
            return super().aggregate_train(*args)

    def step(arrays: Arrays, partition: int) -> Arrays:
        record_device("client")
        return {"w": arrays["w"] + 1.0}

    try:
        torch.set_default_device("meta")
        train(
            Compressed(Recording(), seed=0),
            app_of(step),
            evaluate_fn=lambda *_: record_device("evaluate"),
            should_stop=lambda *_: record_device("stop"),
        )
    finally:
        torch.set_default_device(None)
    names = ("configure", "client", "aggregate", "evaluate", "stop")
    assert found == dict.fromkeys(names, "meta")


def test_an_app_may_fill_its_config_between_rounds() -> None:
    """Flower keeps a reference to the config record, even if it is empty."""
    models = []
    for strategy, mods in (
        (FedAvg(), []),
        (Compressed(FedAvg(), "identity()", seed=0), [CompressionMod()]),
    ):
        config = ConfigRecord()

        def schedule(server_round: int, arrays: ArrayRecord, config=config) -> None:
            config["lr"] = 0.3 / (1 + server_round)

        app = quadratic_app(mods)
        models.append(train(strategy, app, config=config, evaluate_fn=schedule).arrays)
    assert distance(*models) < 1e-6


class Reporting(FedAvg):
    """Overrides ``start`` with its own default, and forwards the other arguments."""

    def start(self, grid, initial_arrays, num_rounds=3, **others) -> Result:
        self.total = num_rounds
        return super().start(grid, initial_arrays, num_rounds, **others)


def test_a_custom_start_method_keeps_its_defaults() -> None:
    strategy = Compressed(Reporting(), "identity()", seed=0)
    found = strategy.start(LoopbackGrid(quadratic_app(), NUM_NODES), initial_arrays())
    assert strategy.total == 3
    expected = fedavg_by_hand(3, range(NUM_NODES))
    np.testing.assert_allclose(found.arrays["w"].numpy(), expected, rtol=1e-4)


def to_float64(arrays: Arrays, partition: int) -> Arrays:
    """Compute in float64, whatever the dtype of the received array."""
    return {"w": arrays["w"] * 0.5 + np.float64(partition)}


def growing(arrays: Arrays, partition: int) -> Arrays:
    """Grow the array in each round, like a model that gains classes or words."""
    return {"w": np.append(arrays["w"] + 1, np.float32(partition))}


def to_integer(arrays: Arrays, partition: int) -> Arrays:
    """Reply with an integer for an array that was received as a float."""
    return {"w": arrays["w"] + 1, "n": np.array(int(arrays["n"]) + 2 * partition)}


def to_complex(arrays: Arrays, partition: int) -> Arrays:
    return {"w": np.exp(1j * (arrays["w"] + partition)).astype(np.complex64)}


@pytest.mark.parametrize("step", [to_float64, growing, to_integer, to_complex])
def test_clients_may_reply_with_other_shapes_and_dtypes(step) -> None:
    initial = record_of(w=np.zeros(DIM, np.float32))
    if step is to_integer:
        initial["n"] = Array(np.array(0.5))
    plain, compressed = plain_and_compressed(
        make_custom_mean,
        lambda mods: app_of(step, mods),
        arrays=initial,
        num_rounds=1,
    )
    for name, array in plain.items():
        np.testing.assert_allclose(compressed[name].numpy(), array.numpy(), rtol=1e-5)


class Forest(FedAvg):
    """Concatenates the clients' serialized models, like an app with decision trees."""

    def aggregate_train(self, server_round, replies):
        models = [r.content["arrays"]["trees"].numpy().tobytes() for r in replies]
        trees = np.frombuffer(b"".join(sorted(models)), np.uint8)
        return record_of(trees=trees), MetricRecord()


def test_models_may_be_bytes_of_any_length() -> None:
    def step(arrays: Arrays, partition: int) -> Arrays:
        text = f"{len(arrays['trees'])}, " * (partition + 1)
        return {"trees": np.frombuffer(text.encode(), np.uint8)}

    plain, compressed = plain_and_compressed(
        lambda: Forest(fraction_evaluate=0.0),
        lambda mods: app_of(step, mods),
        {},
        arrays=record_of(trees=np.zeros(0, np.uint8)),
        num_rounds=4,
    )
    assert plain == compressed


def test_replies_to_a_custom_loop_need_no_metrics() -> None:
    def drop_metrics(
        message: Message, context: Context, call_next: ClientAppCallable
    ) -> Message:
        reply = call_next(message, context)
        content = {"arrays": reply.content["arrays"], "note": ConfigRecord({"a": 0.5})}
        return Message(RecordDict(content), reply_to=message)

    app = quadratic_app([CompressionMod(), drop_metrics])
    grid: Grid = CompressedGrid(LoopbackGrid(app, NUM_NODES), "identity()")
    content = RecordDict({"arrays": initial_arrays(), "config": ConfigRecord()})
    messages = [Message(content, node, "train") for node in grid.get_node_ids()]
    found = [reply.content for reply in grid.send_and_receive(messages)]
    assert [content["note"]["a"] for content in found] == [0.5] * NUM_NODES
    models = sorted(float(content["arrays"]["w"].numpy()[0]) for content in found)
    expected = [fedavg_by_hand(1, [i])[0] for i in range(NUM_NODES)]
    np.testing.assert_allclose(models, sorted(expected), rtol=1e-4)


def spread(records: Iterable[RecordDict], key: str) -> MetricRecord:
    """Return the mean standard deviation of the clients' models."""
    models = [record["arrays"]["w"].numpy() for record in records]
    return MetricRecord({"spread": float(np.std(models, 0).mean())})


def test_a_metrics_function_may_read_the_clients_models() -> None:
    found = []
    for mods in ([], [CompressionMod()]):
        strategy: Strategy = FedAvg(train_metrics_aggr_fn=spread)
        if mods:
            strategy = Compressed(strategy, "identity()", seed=0)
        metrics = train(strategy, quadratic_app(mods)).train_metrics_clientapp
        found.append([metrics[number]["spread"] for number in (1, 2)])
    assert found[0][0] > 0.1
    np.testing.assert_allclose(*found, rtol=1e-5)


@pytest.mark.parametrize("downlink", [False, True])
def test_a_strategy_can_pickle_replies_after_flower_has_sent_the_model(
    downlink: bool,
) -> None:
    kept = []

    class Keeping(FedAvg):
        def configure_train(self, server_round, arrays, *args):
            assert arrays.object_id  # caches memoryviews, as sending does
            return super().configure_train(server_round, arrays, *args)

        def aggregate_train(self, server_round, replies):
            kept.extend(pickle.loads(pickle.dumps(copy.deepcopy(replies))))
            return super().aggregate_train(server_round, replies)

    app = app_of(lambda arrays, _: arrays | {"w": arrays["w"] + 1})
    model = record_of(w=np.ones((50, 50), np.float32), same=np.arange(3))
    train(
        Compressed(Keeping(), downlink=downlink, seed=0),
        app,
        arrays=model,
        num_rounds=1,
    )
    found = [reply.content["arrays"]["same"].numpy().tolist() for reply in kept]
    assert found == [[0, 1, 2]] * NUM_NODES


ACCESSES = {
    "read": lambda r: r,
    "printed": lambda r: eval(repr(r), {"Array": lambda **a: a}) and r,
    "read by value": lambda r: ArrayRecord(dict(zip(r, r.values(), strict=True))),
    "popped": lambda r: ArrayRecord({name: r.pop(name) for name in list(r)}),
    "copied": lambda r: r.copy(),
    "copied by Python": copy.copy,
    "copied deeply": copy.deepcopy,
    "stored": lambda r: pickle.loads(pickle.dumps(r)),
    "built by its type": lambda r: type(r)(dict(r)),
    "reversed twice": lambda r: ArrayRecord(dict([*reversed(r.items())][::-1])),
    "as tensors": lambda r: ArrayRecord(r.to_torch_state_dict()),
}


@pytest.mark.parametrize("name", ACCESSES)
def test_a_lazy_array_record_behaves_like_an_array_record(name: str) -> None:
    eager = record_of(w=np.arange(DIM, dtype=np.float32), b=np.ones(3, np.float32))
    found = ACCESSES[name](
        create_lazy_record({n: partial(eager.get, n) for n in eager})
    )
    assert type(found) is ArrayRecord
    assert found == eager
    assert eager == found
    assert list(found) == ["w", "b"]
    found["w"] = eager["b"]
    del found["b"]
    assert found == {"w": eager["b"]}


@pytest.mark.parametrize("name", ACCESSES)
def test_a_lazy_array_record_is_sent_as_an_array_record(name: str) -> None:
    """A strategy may forward a reply's record, and Flower sends the class's name."""
    eager = record_of(w=np.arange(DIM, dtype=np.float32))
    found = ACCESSES[name](create_lazy_record({"w": partial(eager.get, "w")}))
    assert found.deflate() == eager.deflate()
