"""Malicious clients: an invalid reply is rejected, and does not affect the others.

The tests modify the reply of `CompressionMod`, as a client that runs other code could.
"""

import dataclasses
from itertools import cycle

import numpy as np
import pytest
import torch
from flwr.app import (
    Array,
    ArrayRecord,
    ConfigRecord,
    Context,
    Error,
    Message,
    RecordDict,
)
from flwr.serverapp.strategy import FedAvg

from fl_lowrank import ModelCodec, rng
from fl_lowrank.clients import CompressionMod
from fl_lowrank.flower.internals import ClientAppCallable, Mod
from fl_lowrank.strategies import Compressed
from fl_lowrank.tools.testing import LoopbackGrid
from fl_lowrank.wire.requests import REQUEST_KEY, Reply, Request
from tests.support.invalid_replies import (
    ATTACKS,
    Change,
    W,
    data_of,
    encoded,
    on_reply,
    put,
    with_lossy,
)
from tests.support.small_runs import (
    DIM,
    LR,
    NUM_NODES,
    Overriding,
    changing,
    fedavg_by_hand,
    initial_arrays,
    logged,
    num_examples,
    partition_of,
    quadratic_app,
    train,
)

BAD = 1
NUM_ROUNDS = 4


def check(
    change: Change,
    reason: str,
    feedback: str,
    num_warnings: int,
    bad: int = BAD,
    inner: type[FedAvg] = FedAvg,
) -> None:
    app = quadratic_app([changing(change, bad), CompressionMod()])
    strategy = Compressed(inner(), "identity()", feedback, seed=0, max_norm=1000)
    with logged() as lines:
        result = train(strategy, app, num_rounds=NUM_ROUNDS)
    others = [i for i in range(NUM_NODES) if i != bad]
    expected = fedavg_by_hand(NUM_ROUNDS, others)
    np.testing.assert_allclose(result.arrays["w"].numpy(), expected, rtol=1e-4)
    rejections = [
        x for x in lines if x.startswith("Compressed: rejected the reply of part")
    ]
    assert len(rejections) == num_warnings
    assert all(f"partition-{bad}" in line and reason in line for line in rejections)


@pytest.mark.parametrize(
    ("name", "feedback"), list(zip(ATTACKS, cycle(["ef", "ef21"]), strict=False))
)
def test_bad_replies_are_rejected(name: str, feedback: str) -> None:
    change, reason = ATTACKS[name]
    check(change, reason, feedback, NUM_ROUNDS)


def test_a_model_trained_on_zero_examples_is_rejected() -> None:
    def change(reply: Message) -> None:
        reply.content["metrics"]["num-examples"] = 0

    check(change, "trained on 0 examples", "ef", NUM_ROUNDS)


@pytest.mark.parametrize("name", ATTACKS)
def test_bad_replies_are_rejected_with_individual_updates(name: str) -> None:
    """The bad client is the first, whose reply would otherwise carry the mean."""
    change, reason = ATTACKS[name]
    check(change, reason, "plain", NUM_ROUNDS, 0, Overriding)
    check(change, reason, "plain", NUM_ROUNDS, 0)


@pytest.mark.parametrize("feedback", ["ef", "ef21"])
def test_a_replayed_reply_is_rejected(feedback: str) -> None:
    """The replayed reply is valid except for its request ID."""
    replies: list[bytes] = []

    def replay(reply: Message) -> None:
        replies.append(data_of(reply))
        if len(replies) == 1:  # never seen by the server
            put(reply, b"")
        else:
            put(reply, replies[0])

    check(replay, "", feedback, NUM_ROUNDS)


class Twice(FedAvg):
    """Sends each client two messages, so that messages and replies are uncompressed."""

    def configure_train(self, *args: object) -> list[Message]:
        messages = list(super().configure_train(*args))
        again = [
            Message(
                RecordDict(dict(m.content.items())), m.metadata.dst_node_id, "train"
            )
            for m in messages
        ]
        return messages + again


def test_an_unrequested_compressed_reply_is_rejected() -> None:
    compress = changing(lambda reply: put(reply, b""), BAD)
    app = quadratic_app([compress, CompressionMod()])
    strategy = Compressed(Twice(fraction_evaluate=0.0), seed=0)
    found = train(strategy, app, num_rounds=NUM_ROUNDS).arrays["w"].numpy()
    honest = [i for i in range(NUM_NODES) if i != BAD]
    np.testing.assert_allclose(found, fedavg_by_hand(NUM_ROUNDS, honest), rtol=1e-4)


def with_base(base: int) -> Change:
    return on_reply(lambda reply: dataclasses.replace(reply, base=base))


def use_wrong_feedback(requested: str, used: str) -> Mod:
    """Return a mod that makes a client use the wrong error-feedback method."""

    def mod(
        message: Message, context: Context, call_next: ClientAppCallable
    ) -> Message:
        config = next(iter(message.content.config_records.values()))
        request = Request.unpack(config[REQUEST_KEY])
        if partition_of(context) == BAD and request.feedback == requested:
            request = dataclasses.replace(request, feedback=used)
            config[REQUEST_KEY] = request.pack()
        return call_next(message, context)

    return mod


#: The error-feedback method, the logged reason with ``memory="sum"``, and the mod that
#: makes a client inconsistent.
INCONSISTENT_CLIENTS: dict[str, tuple[str, str, Mod]] = {
    "no memory": (
        "ef21",
        "its error-feedback state is lost",
        changing(with_base(0), BAD),
    ),
    "another turn": (
        "ef21",
        "its state ends with update 5",
        changing(with_base(5), BAD),
    ),
    "ef for ef21": ("ef21", "", use_wrong_feedback("ef21", "ef")),
    "plain for ef21": ("ef21", "", use_wrong_feedback("ef21", "plain")),
    "ef21 for ef": ("ef", "", use_wrong_feedback("ef", "ef21")),
    "plain for diana": ("diana", "", use_wrong_feedback("diana", "plain")),
}


@pytest.mark.parametrize("memory", ["sum", "per-node"])
@pytest.mark.parametrize("name", INCONSISTENT_CLIENTS)
def test_client_with_inconsistent_state_can_be_evicted(name: str, memory: str) -> None:
    """The run survives such a client, and converges after its eviction.

    A client that uses the wrong error-feedback method looks like an honest client with
    different data, so only wrong update IDs are logged.
    """
    feedback, reason, inconsistent = INCONSISTENT_CLIENTS[name]
    if reason == "its error-feedback state is lost" and memory == "per-node":
        reason = ""  # it rejoins in each round, which affects no other client
    strategy = Compressed(FedAvg(), "identity()", feedback, memory=memory, seed=0)
    grid = LoopbackGrid(quadratic_app([inconsistent, CompressionMod()]), NUM_NODES)
    distances: list[float] = []
    honest = [i for i in range(NUM_NODES) if i != BAD]
    optimum = fedavg_by_hand(100, honest)

    def after_round(server_round: int, arrays: ArrayRecord) -> None:
        error = arrays["w"].numpy() - optimum
        distances.append(float(np.linalg.norm(error) / np.linalg.norm(optimum)))
        if server_round == 6:
            strategy.evict(f"partition-{BAD}")
            grid.offline.add(grid.node_ids[BAD])

    with logged() as lines:
        train(strategy, grid=grid, num_rounds=40, evaluate_fn=after_round)
    assert np.isfinite(distances).all()
    assert distances[6] > 0.05
    assert distances[40] < 1e-4
    rejections = [x for x in lines if x.startswith("Compressed: rejected the reply of")]
    assert bool(rejections) == bool(reason)
    assert all(f"partition-{BAD}: {reason}" in line for line in rejections)


@pytest.mark.parametrize("feedback", ["ef", "ef21"])
def test_a_copy_of_another_clients_reply_is_rejected(feedback: str) -> None:
    stolen: dict[int, bytes] = {}

    def spy(message, context, call_next):  # type: ignore[no-untyped-def]
        reply = call_next(message, context)
        if message.metadata.message_type == "train" and reply.content.array_records:
            stolen[partition_of(context)] = data_of(reply)
        return reply

    def steal(reply: Message) -> None:
        put(reply, stolen[0])

    class OthersFirst(FedAvg):
        def configure_train(self, *args: object) -> list[Message]:
            return sorted(
                super().configure_train(*args),
                key=lambda m: m.metadata.dst_node_id == grid.node_ids[BAD],
            )

    app = quadratic_app([changing(steal, BAD), spy, CompressionMod()])
    grid = LoopbackGrid(app, NUM_NODES)
    strategy = Compressed(OthersFirst(), uplink="identity()", feedback=feedback, seed=0)
    with logged() as lines:
        result = train(strategy, grid=grid, num_rounds=NUM_ROUNDS)
    expected = fedavg_by_hand(NUM_ROUNDS, [0, 2, 3])
    np.testing.assert_allclose(result.arrays["w"].numpy(), expected, rtol=1e-4)
    rejections = [x for x in lines if "the reply of partition-1: it is late" in x]
    assert len(rejections) == NUM_ROUNDS


@pytest.mark.parametrize(
    ("value", "inner"),
    [(torch.nan, FedAvg), (torch.inf, FedAvg), (torch.nan, Overriding)],
)
def test_diverged_exact_arrays_are_rejected(value: float, inner: type[FedAvg]) -> None:
    def change(reply: Message) -> None:
        mean = np.full(3, value, np.float32)
        reply.content["arrays"]["bn.running_mean"] = Array(mean)

    arrays = initial_arrays(buffers=True)
    app = quadratic_app([CompressionMod(), changing(change, BAD)])
    with logged() as lines:
        strategy = Compressed(inner(), uplink="identity()", feedback="plain", seed=0)
        result = train(strategy, app, num_rounds=NUM_ROUNDS, arrays=arrays)
    others = [i for i in range(NUM_NODES) if i != BAD]
    expected = fedavg_by_hand(NUM_ROUNDS, others)
    np.testing.assert_allclose(result.arrays["w"].numpy(), expected, rtol=1e-4)
    assert result.arrays["bn.num_batches_tracked"].numpy() == 5 * NUM_ROUNDS
    assert np.abs(result.arrays["bn.running_mean"].numpy()).max() <= NUM_NODES
    rejections = [
        x for x in lines if "rejected the reply of partition-1: array 'bn." in x
    ]
    assert len(rejections) == NUM_ROUNDS


@pytest.mark.parametrize("inner", [FedAvg, Overriding])
def test_an_unrequested_sketch_is_checked_against_the_norm_limit(
    inner: type[FedAvg],
) -> None:
    large = torch.zeros(DIM).index_fill(0, torch.tensor([3]), 1e9)
    codec = ModelCodec("*: sketch(fraction=0.1, capacity=1.0)")
    data = codec.encode({"w": large}, {}, rng.stream(5))[0]
    check(with_lossy(data), "the norm of its update", "plain", NUM_ROUNDS, BAD, inner)


@pytest.mark.parametrize("key", ["", "x" * 1000, 5, "partition-0", "1²3", "\0\n", None])
def test_a_malicious_registration_does_not_affect_other_clients(key: object) -> None:
    def tamper(message, context, call_next):  # type: ignore[no-untyped-def]
        reply = call_next(message, context)
        if partition_of(context) == 1 and REQUEST_KEY in reply.content:
            fields = {} if key is None else {"client-key": key, "version": "9" * 999}
            content = RecordDict({REQUEST_KEY: ConfigRecord(fields)})
            reply = Message(content, reply_to=message)
        return reply

    app = quadratic_app([tamper, CompressionMod()])
    result = train(Compressed(FedAvg(), uplink="identity()", seed=0), app)
    # An invalid client key excludes the node; any valid key is accepted.
    is_valid = isinstance(key, str) and 0 < len(key) <= 128 and key.isprintable()
    expected = fedavg_by_hand(2, range(NUM_NODES) if is_valid else [0, 2, 3])
    np.testing.assert_allclose(result.arrays["w"].numpy(), expected, rtol=1e-4)


def test_invalid_evaluation_replies_are_rejected() -> None:
    def tamper(message, context, call_next):  # type: ignore[no-untyped-def]
        reply = call_next(message, context)
        if message.metadata.message_type == "evaluate" and partition_of(context) == 1:
            reply.content["metrics"]["num-examples"] = -1
        if message.metadata.message_type == "evaluate" and partition_of(context) == 2:
            reply.content["metrics"]["more"] = 1.0
        if message.metadata.message_type == "evaluate" and partition_of(context) == 3:
            return Message(Error(99, "no"), reply_to=message)
        return reply

    app = quadratic_app([tamper, CompressionMod()])
    with logged() as lines:
        result = train(Compressed(FedAvg(), uplink="identity()", seed=0), app)
    assert sorted(result.evaluate_metrics_clientapp) == [1, 2]
    assert all(
        np.isfinite(m["error"]) for m in result.evaluate_metrics_clientapp.values()
    )
    for partition, reason in ((1, "'num-examples' in [0,"), (2, "metrics differ")):
        start = f"Compressed: rejected the evaluation of partition-{partition}: "
        rejections = [line for line in lines if line.startswith(start)]
        assert len(rejections) == 2
        assert all(reason in line for line in rejections)


def test_a_new_array_is_averaged_over_exact_and_compressed_replies() -> None:
    """A new array has no previous values that both kinds of reply could build on."""

    def add(reply: Message) -> None:
        reply.content["arrays"]["sum"] = Array(np.full(3, 2.0, np.float32))

    def compress(reply: Reply) -> Reply:
        manifest = dataclasses.replace(reply.manifest, exact=frozenset(), lossless={})
        # An update is divided by the learning rate and weighted by its examples.
        two = 2.0 / LR * num_examples(BAD)
        lossy = encoded(w=0.0 * W, sum=torch.full((3,), two))
        exact = encoded()
        return dataclasses.replace(reply, manifest=manifest, lossy=lossy, exact=exact)

    add_everywhere = changing(add, *range(NUM_NODES))
    app = quadratic_app(
        [changing(on_reply(compress), BAD), CompressionMod(), add_everywhere]
    )
    arrays = train(Compressed(FedAvg(), "identity()", seed=0), app, num_rounds=1).arrays
    np.testing.assert_allclose(arrays["sum"].numpy(), 2.0, rtol=1e-6)
