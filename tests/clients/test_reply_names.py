"""An array keeps its name, and a personal one stays on the client, in any reply."""

from __future__ import annotations

from dataclasses import replace
from itertools import combinations, permutations, product

import numpy as np
import pytest
from flwr.app import Array, ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp

from fl_lowrank.clients import CompressionMod
from fl_lowrank.clients.model_delta import compute_update
from fl_lowrank.errors import InputError
from fl_lowrank.flower.conversions import record_of_views
from fl_lowrank.flower.model import Model
from fl_lowrank.flower.slices import find_slices
from fl_lowrank.legacy.arrays import name_statistics
from fl_lowrank.plan import relations
from fl_lowrank.protocol_versions import NEWEST, PLANS
from fl_lowrank.strategies import CompressedGrid
from fl_lowrank.tools.testing import LoopbackGrid
from fl_lowrank.wire.requests import EVALUATE, REFUSAL_KEY, REQUEST_KEY, TRAIN, Request
from tests.support import mod_requests
from tests.support.list_apps import APIS, ListApp
from tests.support.random_arrays import noise

REQUEST = Request(
    *(TRAIN, bytes(16), 1, (1, 1), 0, 5, 1.0, 1e10, "*: topk(k=1)", "ef"),
    protocol_version=NEWEST,
)
W, V, HEAD = noise(0, (32, 20)), noise(1, (32, 32)), noise(2, (10, 32))
A, B, LONG = noise(3, (32,)), noise(4, (32,)), noise(5, (64,))
ZEROS, ONES = np.zeros(32, np.float32), np.ones(32, np.float32)
BATCHNORM = [ONES, ZEROS, ZEROS, ONES, np.array(0)]
NETWORK = [W, A, *BATCHNORM, V, ZEROS, *BATCHNORM, HEAD, ZEROS[:10]]
NORMS, STATISTICS = [*range(2, 7), *range(9, 14)], [4, 5, 6, 11, 12, 13]
MAY_BE_PERSONAL = "may be the personal array .* Return all arrays"
POSSIBLY_SENT = "a personal array may have been sent"


def train(arrays):
    return [
        np.asarray(x + (noise(100 + i, x.shape, 0.01) if x.ndim else 1))
        for i, x in enumerate(arrays)
    ]


def name_list(arrays, names=()):
    return {names[i] if i < len(names) else str(i): x for i, x in enumerate(arrays)}


def build_model(arrays, request_model=None):
    return Model({"arrays": record_of_views(arrays)}, request_model)


def plan(sent, returned, personal=(), **options):
    request = replace(REQUEST, personal=tuple(personal), **options)
    return compute_update(build_model(sent), build_model(returned), request, {})[0]


def send(sent, returned, personal, **options):
    """Return the values that are encoded for the arrays of a reply."""
    result = plan(sent, returned, personal, **options)
    return [result.arrays.after[result.renamed.get(n, n)] for n in returned]


def check_list(sent, order, personal, trained=None, names=(), **options):
    """Check a reply; ``order`` has indices of the sent list, and new arrays."""
    trained = trained or train(sent)
    kept = [sent[i] if i in personal else x for i, x in enumerate(trained)]
    returned, expected = (
        [arrays[i] if isinstance(i, int) else i for i in order]
        for arrays in (trained, kept)
    )
    named = name_list(sent, names)
    patterns = [list(named)[i] for i in personal]
    found = send(named, name_list(returned, names), patterns, **options)
    np.testing.assert_equal(found, expected, f"{order=}, {personal=}")


def omit(*indices):
    return [i for i in range(len(NETWORK)) if i not in indices]


def test_tiny_arrays_beside_large_ones_have_only_their_true_sources():
    tiny = [noise(i, (32,), 1e-12) for i in range(20)]
    sent = name_list([1e3 * A, *tiny[:10]])
    returned = name_list([1e3 * A, 1.01 * tiny[5], *tiny[11:]])
    found = relations.find_sources(*map(relations.sample_floats, (sent, returned)))
    assert found == {"0": ["0"], "1": ["6"]}


@pytest.mark.parametrize("names", ["abc", "012"])
def test_arrays_exchange_names_but_take_none_from_an_array_that_stays(names):
    a, b, c = names
    sent = name_list([noise(9, (32,)), A, B], names)
    chain = plan(sent, name_list(train([A, B, ZEROS]), names))
    assert not chain.renamed
    assert chain.arrays.copies == {a, b}
    cycle = plan(sent, name_list(train([A, B, sent[a]]), names))
    assert cycle.renamed == {a: b, b: c, c: a}


@pytest.mark.parametrize("names", [("a", "head"), ("0.bias", "1.bias")])
@pytest.mark.parametrize("others", [[], [A], [ZEROS]])
def test_a_personal_name_is_kept_back_whatever_the_array_resembles(names, others):
    returned = name_list(train(others), names) | {names[1]: 1.01 * A}
    found = send(name_list([A, B], names), returned, names[1:])
    np.testing.assert_equal(found, [*train(others), B])


def test_indices_with_gaps_are_names():
    sent = name_list([W, ZEROS, ZEROS, ZEROS])
    found = send(sent, {"0": 1.01 * W, "2": A, "3": B}, ["2"])
    np.testing.assert_equal(found, [1.01 * W, ZEROS, B])


@pytest.mark.parametrize("other", [A, ZEROS])
def test_a_personal_array_that_exchanges_its_name_is_refused(other):
    with pytest.raises(InputError, match=MAY_BE_PERSONAL):
        send({"a": other, "b": B}, name_list(train([B, other]), "ab"), ["b"])


@pytest.mark.parametrize("exact", [(), ("*",)], ids=["training", "evaluation"])
@pytest.mark.parametrize("names", [(), ("net.w", "net.head.w", "net.head.b")])
def test_a_model_that_returns_under_other_names_keeps_its_personal_arrays(names, exact):
    sent = {"w": W, "head.w": HEAD, "head.b": ZEROS}
    trained = train(sent.values())
    found = send(sent, name_list(trained, names), ["head.*"], exact=exact)
    np.testing.assert_equal(found, [trained[0], HEAD, ZEROS])


def test_a_model_that_returns_in_another_record_keeps_its_personal_arrays():
    received = build_model({"w": W, "b": ZEROS})
    records = {"sums": {"x": B}, "model": {"w": 1.01 * W, "b": A}}
    model = Model({k: record_of_views(x) for k, x in records.items()}, received)
    result, _ = compute_update(received, model, replace(REQUEST, personal=("b",)), {})
    np.testing.assert_equal(
        result.arrays.after, {"sums/x": B, "w": 1.01 * W, "b": ZEROS}
    )


@pytest.mark.parametrize("names", [(), name_statistics(NETWORK)], ids=APIS)
@pytest.mark.parametrize(
    "personal",
    [
        pytest.param(NORMS, id="norms"),
        pytest.param(STATISTICS, id="statistics"),
        [4, 11],
        [14, 15],
        [0, 1],
    ],
)
@pytest.mark.parametrize("values", ["trained", "kept by the client", "deltas"])
@pytest.mark.quick_cases("trained-norms-legacy", "deltas-statistics-message")
def test_ordinary_lists_are_not_refused(names, personal, values):
    trained = train(NETWORK)
    for i, x in enumerate(NETWORK):
        if values == "deltas":
            trained[i] = np.asarray(trained[i] - x)
        elif values == "kept by the client" and i in personal and x.ndim:
            trained[i] = noise(200 + i, x.shape)
    loss = np.array([0.5], np.float32)
    variates = [noise(300 + i, x.shape, 0.01) for i, x in enumerate(NETWORK) if x.ndim]
    for order in (
        *(omit(), omit(*personal), omit(14, 15), omit(*range(7))),
        *([*omit(), *variates], [loss, *omit()], [*omit(*personal), loss]),
        [noise(6, (10, 10))],
    ):
        check_list(NETWORK, order, personal, trained, names)


@pytest.mark.parametrize("personal", [NORMS, [4, 11], [14, 15]])
def test_a_legacy_list_may_hold_only_the_parameters(personal):
    check_list(NETWORK, omit(*STATISTICS), personal, names=name_statistics(NETWORK))


@pytest.mark.parametrize("body", [W, W[:16]], ids=["whole", "submodel"])
def test_a_personal_layer_in_a_list_may_have_another_shape(body):
    check_list([W, HEAD, ZEROS], [0, 1, 2], [1, 2], train([body, HEAD[:3], A[:3]]))


@pytest.mark.parametrize(
    ("sent", "order", "personal"),
    [
        ([W, A, B], [0, 2, 1], [2]),
        ([W, LONG, ZEROS], [2, 1, 0], [2]),
        ([W, ZEROS, ZEROS], [0, 2], [1]),
        ([W, A, A, B], [0, 2, 3], [1]),
        ([W, ZEROS, V, ZEROS], [2, 3], [1]),
        ([W, ZEROS, V, ZEROS], [2, 3], [3]),
        ([W, ZEROS, ZEROS], [0, 2], [1, 2]),
        ([W, A, B, ZEROS, ZEROS], [0, 2, 1, 3, 4], [4]),
    ],
)
def test_moved_arrays_are_identified(sent, order, personal):
    check_list(sent, order, personal)


@pytest.mark.parametrize(
    ("sent", "order", "personal"),
    [
        ([W, ZEROS, ZEROS, ZEROS], [0, 2], [2]),
        ([W, A, A, A], [0, 2], [2]),
        ([W, ZEROS, V, ZEROS], [2, 3, 0, 1], [3]),
        ([W, ONES, ZEROS], [0, 2, 1], [2]),
        ([W, LONG, HEAD], [0, HEAD[:3]], [2]),
        ([W, ZEROS], [A], [1]),
    ],
)
def test_a_list_whose_array_may_be_personal_is_refused(sent, order, personal):
    with pytest.raises(InputError, match=MAY_BE_PERSONAL):
        check_list(sent, order, personal)


@pytest.mark.ci
@pytest.mark.parametrize("feedback", ["ef", "ef21"])
@pytest.mark.parametrize(
    "sent", [[W, A, B, ZEROS], [A, W, ONES, ZEROS], [ZEROS, V, V.T, LONG]]
)
def test_every_selection_and_order_is_sent_correctly_or_refused(sent, feedback):
    indices = range(len(sent))
    for personal in *combinations(indices, 1), *combinations(indices, 2):
        if sum(np.ptp(sent[i]) == 0.0 for i in personal) == 2:
            continue  # neither is sent, but nothing shows which of them is which
        for order in (x for n in indices for x in permutations(indices, n + 1)):
            try:
                check_list(sent, order, personal, feedback=feedback)
            except InputError:
                assert order != tuple(indices)


@pytest.mark.parametrize("feedback", ["ef", "ef21"])
@pytest.mark.parametrize(
    ("sent", "is_recognizable"),
    [
        ([W, V, V.T, V[::-1]], True),
        ([V, HEAD, V.T, HEAD[::-1]], True),
        pytest.param(
            [W, *(noise(i, (8, 8, 3, 3)) for i in range(10, 13))], True, id="kernels"
        ),
        ([W, A, B, ZEROS], False),
        pytest.param([W, ONES, ZEROS, ZEROS], False, id="ones and zeros"),
        ([W, 0 * V, V, 0 * V], False),
    ],
)
@pytest.mark.quick_cases("kernels-ef", "ones and zeros-ef21")
def test_no_selection_sends_a_clients_own_array_in_silence(
    sent, is_recognizable, feedback
):
    indices = range(len(sent))
    for personal in *combinations(indices, 1), *combinations(indices, 2):
        own = {i: noise(200 + i, sent[i].shape) for i in personal}
        trained = dict(enumerate(train(sent))) | own
        for order in (x for n in indices for x in combinations(indices, n + 1)):
            returned = name_list(trained[i] for i in order)
            is_whole = len(order) == len(sent)
            try:
                result = plan(
                    name_list(sent), returned, map(str, personal), feedback=feedback
                )
            except InputError:
                assert not is_whole
                continue
            pairs = product(result.arrays.after.values(), own.values())
            if any(np.array_equal(*pair) for pair in pairs):
                assert not is_recognizable, (personal, order)
                assert result.possibly_sent, (personal, order)
            assert not (is_whole and result.possibly_sent)


def test_deltas_must_not_omit_a_personal_matrix_with_the_shape_of_a_shared_one():
    sent = [W, V, V.T]
    deltas = [x - y for x, y in zip(train(sent), sent, strict=True)]
    check_list(sent, [0, 1], [2])
    check_list(sent, [0, 1, 2], [2], deltas)
    with pytest.raises(InputError, match=MAY_BE_PERSONAL):
        check_list(sent, [0, 1], [2], deltas)


@pytest.mark.parametrize("bias", [ZEROS, noise(7, (32,), 0.03)])
def test_a_variance_may_fall_towards_an_omitted_personal_bias(bias):
    sent = [W, *BATCHNORM, V, bias]
    trained = train(sent)
    trained[4] = np.abs(noise(8, (32,), 0.05))
    for names in (), name_statistics(sent):
        check_list(sent, range(6), [6, 7], trained, names)


@pytest.mark.parametrize(
    ("records", "expected"),
    [
        ({"arrays": {"w": W, "b": A}}, []),
        ({"arrays": {"w": W, "b": A}, "variates": {"b": B}}, []),
        ({"arrays": {"w": W, "b": A, "head": B, "copy": B}}, []),
        ({"arrays": {"net.w": W, "net.b": A, "net.head": B}}, []),
        ({"arrays": {"net.w": W}}, []),
        ({"arrays": {"w": W}, "variates": {"head": B}}, ["head"]),
        ({"arrays": {"w": W}, "variates": {"head": LONG}}, []),
        ({"arrays": {"w": W, "head": A}, "variates": {"head": B}}, []),
        ({"arrays": {"net.w": W, "net.b": A}}, ["head"]),
        ({"arrays": {"0": W, "1": B}}, ["head"]),
        ({"arrays": {"w": W, "local": B}}, ["head"]),
        ({"arrays": {"net.head": B}}, ["head"]),
        ({"arrays": {"sum": LONG}, "model": {"net.w": W, "net.head": B}}, ["head"]),
    ],
)
def test_only_arrays_without_a_received_name_may_be_personal_ones(records, expected):
    received = build_model({"w": W, "b": A, "head": ZEROS})
    model = Model({k: record_of_views(x) for k, x in records.items()}, received)
    request = replace(REQUEST, personal=("head",))
    assert compute_update(received, model, request, {})[0].possibly_sent == expected


def test_personal_arrays_cannot_move_if_the_server_has_a_feedback_state():
    check_list([W, A, HEAD], [0, 1], [2], feedback="ef21")
    with pytest.raises(InputError, match="With a stateful method"):
        check_list([W, A, HEAD], [0, 2], [1], feedback="ef21")


def test_other_settings_follow_a_shifted_array_of_zeros_too():
    result = plan(
        name_list([W, LONG, ZEROS]), name_list(train([W, ZEROS])), exact=("2",)
    )
    assert result.plans["2"].reason == "listed"


def test_a_shifted_vector_is_no_slice_of_a_longer_one():
    received = build_model(name_list([W, np.ones(64, np.float32), ONES]))
    assert not find_slices(received, build_model(name_list(train([W, ONES]))))


@pytest.mark.parametrize("api", APIS)
@pytest.mark.parametrize(
    "order", [omit(*NORMS), pytest.param(omit(*range(7)), id="first seven omitted")]
)
@pytest.mark.quick_cases("first seven omitted-legacy")
def test_the_strategy_gets_only_the_shared_arrays_of_a_shorter_list(api, order):
    seen = []
    app = ListApp(
        NETWORK,
        lambda model, *_: [train(model)[i] for i in order],
        lambda model, replies, _: seen.extend(replies) or model,
        num_rounds=2,
    )
    app.run(api, {"personal": NORMS, "uplink": "identity()"})
    assert len(seen) == 6
    for reply in seen:
        for i, x in zip(order, reply, strict=True):
            expected = NETWORK[i] if i in NORMS else train(NETWORK)[i]
            np.testing.assert_allclose(x, expected, atol=1e-6)


@pytest.mark.parametrize("api", APIS)
def test_a_clients_own_head_does_not_pass_for_an_omitted_shared_head(api, caplog):
    seen = []

    class WithRefusals(ListApp):
        def _step(self, replies, round_):
            seen.extend(replies)
            return self.initial

    sent = [W, A, HEAD, A[:10], HEAD[::-1].copy(), B[:10]]
    own = [noise(7, HEAD.shape), noise(8, (10,))]
    app = WithRefusals(sent, lambda model, *_: train(model[:2]) + own, num_rounds=2)
    app.run(api, {"personal": [4, 5]})
    assert not seen
    assert "'2' may be the personal array '4'" in caplog.text


@pytest.mark.parametrize("api", APIS)
@pytest.mark.parametrize(("length", "num_warnings"), [(1, 0), (2, 1), (3, 0)])
@pytest.mark.quick_cases("2-1-message", "3-0-legacy")
def test_a_list_that_may_hold_a_personal_array_warns_once(api, length, num_warnings):
    app = ListApp(
        [W, A, B],
        lambda model, *_: train(model[:length]),
        lambda model, *_: model,
        num_rounds=2,
    )
    warnings = [x for x in app.run(api, {"personal": 2}).warnings if POSSIBLY_SENT in x]
    assert len(warnings) == num_warnings
    assert all("arrays '2' of" in x and "a whole list" in x for x in warnings)


@pytest.mark.parametrize("keys", list(permutations(["model", "variates"])))
@pytest.mark.parametrize(
    "remedy", [[], ["variates/head.*"], ["model/head.*", "variates/head.*"]]
)
def test_records_under_other_keys_warn_until_the_remedy(keys, remedy, caplog):
    app, own = ClientApp(mods=[CompressionMod()]), noise(7, HEAD.shape)
    variates = {"w": noise(8, W.shape, 0.01), "head.w": noise(9, HEAD.shape, 0.01)}
    records = {"model": {"w": 1.01 * W, "head.w": own}, "variates": variates}

    @app.train()
    def answer(message, context):
        content = RecordDict({key: record_of_views(records[key]) for key in keys})
        content["metrics"] = MetricRecord({"num-examples": 1})
        return Message(content, reply_to=message)

    personal = ["head.*", *remedy]
    grid = CompressedGrid(LoopbackGrid(app, 1), uplink="identity()", personal=personal)
    for _ in range(2):
        content = RecordDict({"arrays": record_of_views({"w": W, "head.w": HEAD})})
        (reply,) = grid.send_and_receive(
            [Message(content, *grid.get_node_ids(), "train")]
        )
        model, sent = (reply.content[key] for key in ("model", "variates"))
        np.testing.assert_allclose(model["w"].numpy(), 1.01 * W, atol=1e-6)
        assert any(np.array_equal(model["head.w"].numpy(), x) for x in (HEAD, 0 * HEAD))
        assert sent["head.w"].numpy().any() == (not remedy)
    warnings = [x.message for x in caplog.records if x.levelname == "WARNING"]
    assert len(warnings) == (not remedy), warnings
    assert all(POSSIBLY_SENT in x and '"variates/head.*"' in x for x in warnings)


def test_the_reply_to_an_evaluation_warns_too(caplog):
    app = ClientApp(mods=[CompressionMod()])

    @app.evaluate()
    def evaluate(message, context):
        metrics = MetricRecord({"num-examples": 1})
        content = RecordDict({"arrays": ArrayRecord([W, A]), "metrics": metrics})
        return Message(content, reply_to=message)

    grid = CompressedGrid(LoopbackGrid(app, 2), personal=2)
    content = RecordDict({"arrays": ArrayRecord([W, A, B])})
    grid.send_and_receive(
        [Message(content, n, "evaluate") for n in grid.get_node_ids()]
    )
    assert caplog.text.count(POSSIBLY_SENT) == 1


@pytest.mark.parametrize("purpose", [TRAIN, EVALUATE])
@pytest.mark.parametrize("personal", [(), ("w",)])
def test_an_older_server_gets_no_plain_reply_with_personal_arrays(purpose, personal):
    def add_text(message, context):
        arrays = ArrayRecord({"w": Array(LONG), "labels": Array(np.array(["a"]))})
        metrics = MetricRecord({"num-examples": 1})
        return Message(
            RecordDict({"arrays": arrays, "metrics": metrics}), reply_to=message
        )

    request = mod_requests.request(
        purpose=purpose,
        personal=personal,
        protocol_version=PLANS - 1,
    )
    context = mod_requests.Client().context
    reply = CompressionMod()(mod_requests.message(request.pack()), context, add_text)
    if personal:
        assert not reply.content.array_records
        assert "Upgrade the server" in reply.content[REQUEST_KEY][REFUSAL_KEY]
    else:
        np.testing.assert_equal(reply.content["arrays"]["w"].numpy(), LONG)
