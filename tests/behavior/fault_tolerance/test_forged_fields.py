"""No field of a request, a reply or a manifest is trusted, whatever its checksum.

Hypothesis replaces fields of one client's messages. The run must go on with the other
clients, and every array that a strategy sees must be finite.
"""

import math
from collections.abc import Callable
from contextlib import suppress
from dataclasses import fields, replace

import numpy as np
import pytest
import torch
from flwr.app import ArrayRecord, Message, MetricRecord
from flwr.serverapp.strategy import FedAvg, FedMedian
from hypothesis import example, given, settings
from hypothesis import strategies as st

from fl_lowrank.clients import CompressionMod
from fl_lowrank.downlink.message import Broadcast
from fl_lowrank.errors import CompressionError, SettingError
from fl_lowrank.flower.conversions import wrap_bytes_in_record
from fl_lowrank.model.corrections import Correction, pack_corrections
from fl_lowrank.plan.rules import ArrayPlan, Mode, Reason
from fl_lowrank.strategies import Compressed
from fl_lowrank.wire.framing import DTYPES
from fl_lowrank.wire.manifest import Manifest, Record
from fl_lowrank.wire.payloads import TensorLayout
from fl_lowrank.wire.requests import REQUEST_KEY, Reply, Request
from tests.support.invalid_replies import encoded, on_reply
from tests.support.small_runs import app_of, logged, partition_of, record_of, train

NUM_NODES, NUM_ROUNDS = 3, 3
RNG = np.random.default_rng(0)
MODEL = {
    "w": RNG.standard_normal((12, 20), np.float32),
    "half": RNG.standard_normal((12, 20)).astype(np.float16),
    "bn.running_var": np.ones(4, np.float32),
    "count": np.arange(5, dtype=np.uint8),
}

NAMES = st.sampled_from([*MODEL, "other", "arrays/w", ""])
NAME_SETS = st.frozensets(NAMES, max_size=3)
NAME_LISTS = st.lists(NAMES, max_size=5).map(tuple)
IDS = st.integers(0, 2**64 - 1)
NUMBERS = st.floats() | st.sampled_from([5e-324, 1e-30, 0.5, 7e4, 1e17, 1e300])
FLOAT32 = st.floats(width=32)
LAYOUTS = st.builds(
    TensorLayout,
    st.sampled_from([(), (0,), (2,), (4,), (5,), (12, 20), (12, 10, 2), (2**30,)]),
    st.sampled_from(list(DTYPES.values())),
)
ORDERS = st.permutations(list(MODEL)).map(tuple)
PAYLOADS = st.binary(max_size=20) | st.sampled_from(
    [
        encoded(),
        encoded(a=torch.full((4,), 1e30)),
        encoded(a=torch.full((4,), 0x7FC00000, dtype=torch.int32)),  # the bits of NaN
        encoded(a=torch.ones(4), b=torch.ones(5, dtype=torch.uint8)),
        encoded(a=torch.full((12, 20), 7e4), b=torch.full((12, 20), 7e4)),
        encoded(a=torch.full((12, 20), 3e38), b=torch.zeros(12, 20)),
    ]
)
ENTRIES = st.lists(
    st.floats(width=32, allow_nan=False, allow_infinity=False), min_size=2, max_size=2
).map(np.float32)
CORRECTIONS = st.builds(
    lambda name, correction, base: pack_corrections(
        {name: correction.pack(base, torch.float32)}, MODEL
    ),
    st.sampled_from(list(MODEL)),
    st.builds(
        Correction,
        st.just(240),
        st.sampled_from([None, np.arange(240) % 3 == 0, np.ones(240, bool)]),
        st.sampled_from([np.array([], int), np.array([0, 239])]),
        ENTRIES,
        st.just(np.float32([])) | ENTRIES,
    ),
    st.sampled_from([None, np.arange(240) % 3]),
)
MANIFEST_FIELDS = {
    "records": st.lists(
        st.builds(Record, st.sampled_from(["arrays", "x"]), ORDERS | NAME_LISTS, NAMES),
        max_size=2,
    ).map(tuple),
    "new": st.dictionaries(NAMES, LAYOUTS, max_size=2),
    "unchanged": NAME_SETS,
    "plans": st.dictionaries(
        NAMES,
        st.builds(
            ArrayPlan, st.sampled_from(Mode), st.sampled_from(Reason), st.none() | NAMES
        ),
        max_size=3,
    ),
    "bits": NAME_SETS,
    "zero_step": st.booleans(),
    "complex": NAME_SETS,
    "nmse": NUMBERS,
    "ranges": st.dictionaries(
        NAMES, st.lists(NUMBERS, min_size=2, max_size=2).map(sorted).map(tuple)
    ),
    "ruled": NAME_SETS,
    "renamed": st.dictionaries(NAMES, NAMES, max_size=2),
    "resized": st.dictionaries(NAMES, LAYOUTS, max_size=2),
    "scales": st.lists(st.floats(0.0, 1.0) | FLOAT32, max_size=3).map(tuple),
    "widened": NAME_SETS,
    "decays": st.lists(st.floats(-0.5, 1.5), max_size=3).map(tuple),
}
SHARED_FIELDS = {
    "run_id": st.binary(min_size=16, max_size=16),
    "generation": IDS,
    "request_id": st.tuples(IDS, IDS),
}
REPLY_FIELDS = SHARED_FIELDS | {
    "base": IDS,
    "update_id": IDS,
    "encode_seconds": NUMBERS,
    "error_dropped": st.booleans(),
    "follows_absence": st.booleans(),
    "lossy": PAYLOADS,
    "exact": PAYLOADS,
    "corrections": st.binary(max_size=20) | CORRECTIONS,
    "nmse": st.none() | FLOAT32,
    "is_starved": st.booleans(),
    "is_cut": st.booleans(),
}
PATTERNS = st.lists(NAMES | st.sampled_from(["*", "[", "\x01step=1"]), max_size=2)
REQUEST_FIELDS = SHARED_FIELDS | {
    "purpose": st.integers(0, 3),
    "applied": IDS,
    "seed": IDS,
    "learning_rate": NUMBERS,
    "deadline": NUMBERS,
    "codec": st.text(max_size=5)
    | st.sampled_from(["w: topk(k=1)", "budget(bytes=1)", "md_greedy(k=1)", "f16()"]),
    "feedback": st.text(max_size=5) | st.sampled_from(["plain", "ef21", "w: ef"]),
    "weight_key": st.text(max_size=5),
    "exact": PATTERNS.map(tuple),
    "personal": PATTERNS.map(tuple),
    "zero_step": st.booleans(),
    "metrics_only": st.booleans(),
    "nonce": st.text(max_size=5),
    "follows_model": st.booleans(),
    "needs_individual_update": st.booleans(),
    "weight": NUMBERS,
    "example_weight": NUMBERS,
    "plugins": st.lists(st.text(max_size=5), max_size=2).map(tuple),
    "compresses_statistics": st.booleans(),
    "asks_initial_arrays": st.booleans(),
    "is_averaged": st.booleans(),
    "known_masks": st.text("0af =x", max_size=30),
    "takes_slices": st.booleans(),
    "round_seed": NUMBERS,
    "default_nmse": NUMBERS,
    "max_bits": NUMBERS,
    "follows_absence": st.booleans(),
    "stateless_nmse": NUMBERS,
    "asks_omitted_bits": st.booleans(),
    "keeps_short_arrays": st.booleans(),
    "keeps_values": st.booleans(),
    "asks_nmse": st.booleans(),
    "can_catch_up": st.booleans(),
    "is_late": st.booleans(),
    "limits_norm": st.booleans(),
    "limits_shared_norm": st.booleans(),
    "allows_gaps": st.booleans(),
    "shows_variates": st.booleans(),
    "knows_limits": st.booleans(),
    "upload_limit": NUMBERS,
    "download_limit": NUMBERS,
    "round": NUMBERS,
    "received_bytes": NUMBERS,
    "notice": st.text(max_size=5),
    "spent_bytes": NUMBERS,
    "is_exempt": st.booleans(),
}


def some_of(values: dict, least: int = 0) -> st.SearchStrategy[dict]:
    """Draw up to three fields, since one invalid field hides all others."""
    names = st.lists(st.sampled_from(sorted(values)), min_size=least, max_size=3)
    return names.flatmap(lambda ns: st.fixed_dictionaries({n: values[n] for n in ns}))


class Inspecting(FedAvg):
    """Checks every reply, and averages those that have the model's arrays."""

    def aggregate_train(self, server_round, replies):
        usable = []
        for reply in (r for r in replies if r.has_content()):
            arrays = reply.content.array_records.get("arrays", ArrayRecord())
            assert_finite({name: arrays[name] for name in MODEL.keys() & arrays})
            shapes = [(name, tuple(array.shape)) for name, array in arrays.items()]
            if len(reply.content.array_records) == 1 and shapes == SHAPES:
                usable.append(reply)
        return super().aggregate_train(server_round, usable)


SHAPES = [(name, x.shape) for name, x in MODEL.items()]
SERVERS = {
    "mean": lambda: Compressed(FedAvg(), max_norm=1000, seed=0),
    "median": lambda: Compressed(FedMedian(), feedback="plain", seed=0),
    "custom": lambda: Compressed(Inspecting(), max_norm=1000, seed=0),
    "ef21": lambda: Compressed(FedAvg(), "topk(fraction=0.5)", "ef21", seed=0),
    "no limit": lambda: Compressed(FedAvg(), seed=0),
}


def assert_finite(arrays) -> None:
    assert all(np.isfinite(array.numpy()).all() for array in arrays.values())


def step(arrays, client):
    noise = np.random.default_rng(client).standard_normal
    return {
        name: (x + 0.01 * noise(x.shape)).astype(x.dtype) if name != "count" else x + 1
        for name, x in arrays.items()
    }


def run(server: str, forge: Callable, client: int = 0, num_nodes: int = NUM_NODES):
    """Train while ``forge(message, call_next)`` serves one client's messages."""

    def mod(message, context, call_next):
        is_forged = partition_of(context) == client and message.content.array_records
        serve = forge if is_forged else lambda message, call: call(message)
        return serve(message, lambda message: call_next(message, context))

    strategy, app = SERVERS[server](), app_of(step, [mod, CompressionMod()])
    strategy.min_available_nodes = strategy.min_train_nodes = num_nodes
    strategy.min_evaluate_nodes = num_nodes
    with logged() as lines:
        options = {"num_rounds": NUM_ROUNDS, "num_nodes": num_nodes}
        model = train(strategy, app, arrays=record_of(**MODEL), **options).arrays
    assert [(name, tuple(array.shape)) for name, array in model.items()] == SHAPES
    assert_finite(model)
    assert all(map(math.isfinite, strategy.ledger.round(NUM_ROUNDS).values()))
    return model, strategy, lines


def forge_reply(changes: dict, manifest: dict) -> Callable:
    def edit(reply: Reply) -> Reply:
        return replace(reply, manifest=replace(reply.manifest, **manifest), **changes)

    def forge(message: Message, call_next) -> Message:
        reply = call_next(message)
        if reply.has_content() and reply.content.array_records:
            on_reply(edit)(reply)
        return reply

    return forge


def test_every_field_is_varied():
    assert {field.name for field in fields(Manifest)} == MANIFEST_FIELDS.keys()
    assert {field.name for field in fields(Reply)} == {*REPLY_FIELDS, "manifest"}
    assert {field.name for field in fields(Request)} == REQUEST_FIELDS.keys()


def check_forged_reply(server: str, changes: dict, manifest: dict, client: int) -> None:
    _, _, lines = run(server, forge_reply(changes, manifest), client)
    rejected = [line for line in lines if "rejected the" in line]
    assert all(f"of partition-{client}:" in line for line in rejected)


@pytest.mark.parametrize(
    ("server", "manifest"),
    [
        ("mean", {"renamed": {"w": "other"}}),
        ("mean", {"bits": frozenset(["count"])}),
        ("custom", {"ranges": {"w": (1e300, 1e300)}}),
        ("no limit", {"ranges": {"half": (7e4, 7e4)}}),
    ],
)
def test_a_forged_manifest_costs_only_its_sender(server, manifest):
    check_forged_reply(server, {}, manifest, 0)


@given(
    st.sampled_from(sorted(SERVERS)),
    st.just({}) | some_of(REPLY_FIELDS),
    some_of(MANIFEST_FIELDS),
    st.integers(0, NUM_NODES - 1),
)
@settings(max_examples=60)  # also in CI, since each example is a federation
def test_a_forged_reply_costs_only_its_sender(server, changes, manifest, client):
    check_forged_reply(server, changes, manifest, client)


@settings(max_examples=30)
@given(some_of(REQUEST_FIELDS, least=1))
def test_a_client_answers_a_forged_request_or_says_why_not(changes):
    errors = []

    def forge(message: Message, call_next) -> Message:
        (config,) = message.content.config_records.values()
        try:
            forged = replace(Request.unpack(config[REQUEST_KEY]), **changes).pack()
        except SettingError:  # the format cannot hold it
            return call_next(message)
        config[REQUEST_KEY] = forged
        try:
            return call_next(message)
        except Exception as error:
            errors.append(error)
            raise

    run("mean", forge)
    assert not errors


@pytest.mark.parametrize("server", ["mean", "custom"])
@pytest.mark.parametrize("bound", [1e300, 1e10])
def test_a_range_that_moves_the_model_far_is_rejected(server, bound):
    forge = forge_reply({}, {"ranges": {"w": (bound, bound)}})
    model, strategy, _ = run(server, forge)
    assert [row["dropped"] for row in strategy.ledger.rounds()] == [1] * NUM_ROUNDS
    assert np.abs(model["w"].numpy() - MODEL["w"]).max() < 0.2


@pytest.mark.parametrize("server", ["mean", "custom"])
@pytest.mark.parametrize(("value", "replaced"), [(1e17, 0.0), (1.0, -1e17)])
def test_a_correction_that_moves_the_model_far_is_rejected(server, value, replaced):
    entry = Correction(240, None, np.array([0]), *np.float32([[value], [replaced]]))
    data = pack_corrections({"w": entry.pack(None, torch.float32)}, MODEL)
    model, strategy, _ = run(server, forge_reply({"corrections": data}, {}))
    assert [row["dropped"] for row in strategy.ledger.rounds()] == [1] * NUM_ROUNDS
    assert np.abs(model["w"].numpy() - MODEL["w"]).max() < 0.2


@pytest.mark.parametrize("kind", ["uncompressed", "first", "delta"])
@settings(max_examples=6)
@given(some_of(MANIFEST_FIELDS), st.dictionaries(st.sampled_from([*MODEL]), LAYOUTS))
@example({}, {"w": TensorLayout((12, 20), torch.bfloat16)})
@example({}, {"w": TensorLayout((12, 20), torch.int32)})
@example({}, {"other": TensorLayout((), torch.float32)})
@example({"complex": frozenset(["count"])}, {})
def test_a_client_answers_a_forged_model_or_says_why_not(kind, changes, layouts):
    forged, errors = [], []
    num_rounds = 1 if kind == "uncompressed" else 2
    forged_round = 2 if kind == "delta" else 1

    def forge(message: Message, context, call_next) -> Message:
        if message.content.get("config", {}).get("server-round") == forged_round:
            sent = Broadcast.unpack(message.content["arrays"][REQUEST_KEY].data)
            manifest = replace(sent.manifest, new={**sent.manifest.new, **layouts})
            forged.append(replace(sent, manifest=replace(manifest, **changes)))
            message.content["arrays"].update(wrap_bytes_in_record(forged[-1].pack()))
        try:
            return call_next(message, context)
        except Exception as error:
            errors.append(error)
            raise

    def answer(message: Message, *_) -> Message:
        message.content["metrics"] = MetricRecord({"num-examples": 1})
        return Message(message.content, reply_to=message)

    large = np.random.default_rng(0).standard_normal(5000, np.float32)
    strategy = Compressed(FedAvg(1.0, 0.0, 1, 0, 1), downlink=True, seed=0)
    app = app_of(step, [forge, CompressionMod(), answer])
    arrays = record_of(**MODEL, large=large)
    with suppress(CompressionError):  # a run without any usable reply
        train(strategy, app, arrays=arrays, num_rounds=num_rounds, num_nodes=1)
    assert forged[0].is_uncompressed == (kind == "uncompressed")
    if errors:
        raise errors[0]


@pytest.mark.parametrize("value", [5e-324, 1.7e308])
def test_a_reported_nmse_cannot_make_the_next_request_invalid(value):
    _, strategy, _ = run("mean", forge_reply({}, {"nmse": value}), num_nodes=1)
    assert not any(row["dropped"] for row in strategy.ledger.rounds())
    assert all(row["bytes_up"] for row in strategy.ledger.rounds())


def test_of_two_different_replies_the_one_with_the_models_arrays_wins():
    records = (Record("arrays", ("w", "half", "count", "bn.running_var")),)
    unchanged = frozenset(["count", "bn.running_var"])
    forge = forge_reply(
        {"exact": encoded()}, {"records": records, "unchanged": unchanged}
    )
    _, _, lines = run("mean", forge, num_nodes=2)
    assert sum("rejected the reply of partition-0" in x for x in lines) == NUM_ROUNDS


def test_nan_from_a_client_without_the_mod_is_rejected():
    def diverge(arrays, client):
        return {"w": arrays["w"] + (np.float32("nan") if client == 0 else 1)}

    def mod(message, context, call_next):
        serve = CompressionMod() if partition_of(context) else None
        return (
            serve(message, context, call_next) if serve else call_next(message, context)
        )

    strategy = Compressed(FedAvg(fraction_evaluate=0.0), "identity()", seed=0)
    arrays = record_of(w=MODEL["w"])
    result = train(strategy, app_of(diverge, [mod]), num_rounds=1, arrays=arrays)
    np.testing.assert_allclose(result.arrays["w"].numpy(), MODEL["w"] + 1, atol=1e-6)
