"""An array keeps its name, and a personal one stays on the client, in any reply."""

import secrets
from dataclasses import replace
from itertools import combinations, permutations, product
from unittest.mock import patch

import numpy as np
import pytest
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.client import Client
from flwr.clientapp import ClientApp
from flwr.common import Code, FitIns, FitRes, Parameters, Status, ndarrays_to_parameters
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.clients import CompressedClient, CompressionMod
from fl_lowrank.clients.model_delta import plan_update
from fl_lowrank.clients.moment_exchange import MomentExchange
from fl_lowrank.errors import InputError
from fl_lowrank.flower.conversions import record_of_views
from fl_lowrank.flower.model import Model
from fl_lowrank.flower.slices import find_slices
from fl_lowrank.legacy import wire
from fl_lowrank.legacy.arrays import name_statistics
from fl_lowrank.plan import relations
from fl_lowrank.research.moments import KEY
from fl_lowrank.strategies import Compressed, CompressedGrid
from fl_lowrank.tools.testing import LoopbackGrid
from fl_lowrank.wire.requests import TRAIN, Request
from tests.support.list_apps import APIS, ListApp
from tests.support.random_arrays import noise

REQUEST = Request(
    *(TRAIN, bytes(16), 1, (1, 1), 0, 5, 1.0, 1e10, "*: topk(k=1)", "ef"),
)
W, V, HEAD = noise(0, (32, 20)), noise(1, (32, 32)), noise(2, (10, 32))
A, B, LONG = noise(3, (32,)), noise(4, (32,)), noise(5, (64,))
ZEROS, ONES = np.zeros(32, np.float32), np.ones(32, np.float32)
BATCHNORM = [ONES, ZEROS, ZEROS, ONES, np.array(0)]
NETWORK = [W, A, *BATCHNORM, V, ZEROS, *BATCHNORM, HEAD, ZEROS[:10]]
NORMS, STATISTICS = [*range(2, 7), *range(9, 14)], [4, 5, 6, 11, 12, 13]
REFUSED = "arrays of personal= can be identified, .* so nothing was sent"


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
    return plan_update(build_model(sent), build_model(returned), request, {})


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


@pytest.mark.parametrize("exact", [(), ("*",)], ids=["training", "evaluation"])
def test_a_named_model_may_return_as_a_whole_list(exact):
    sent = {"w": W, "head.w": HEAD, "head.b": ZEROS}
    trained = [1.01 * W, noise(7, HEAD.shape), A]
    found = send(sent, name_list(trained), ["head.*"], exact=exact)
    np.testing.assert_equal(found, [trained[0], HEAD, ZEROS])
    with pytest.raises(InputError, match="a list of 2 instead of 3 arrays"):
        send(sent, name_list(trained[1:]), ["head.*"], exact=exact)


@pytest.mark.parametrize("pattern", ["head.*", "*.bn*", "2.weight"])
def test_a_list_is_refused_if_the_patterns_need_names(pattern):
    with pytest.raises(InputError, match="a model without names"):
        send(name_list([W, A]), name_list(train([W, A])), [pattern])


@pytest.mark.parametrize("pattern", ["1[0-4]", "7.running_var", "*.running_*", "x/*"])
def test_patterns_may_be_meant_for_another_list(pattern):
    found = send(name_list([W, A]), name_list(train([W, A])), [pattern])
    np.testing.assert_equal(found, train([W, A]))


@pytest.mark.parametrize("names", [(), name_statistics(NETWORK)], ids=APIS)
@pytest.mark.parametrize("personal", [NORMS, STATISTICS, [14, 15], [0, 1]])
@pytest.mark.parametrize("values", ["trained", "kept by the client", "deltas"])
def test_only_whole_lists_are_sent(names, personal, values):
    trained = train(NETWORK)
    for i, x in enumerate(NETWORK):
        if values == "deltas":
            trained[i] = np.asarray(trained[i] - x)
        elif values == "kept by the client" and i in personal and x.ndim:
            trained[i] = noise(200 + i, x.shape)
    loss = np.array([0.5], np.float32)
    variates = [noise(300 + i, x.shape, 0.01) for i, x in enumerate(NETWORK) if x.ndim]
    for order in omit(), [*omit(), loss]:
        check_list(NETWORK, order, personal, trained, names)
    for order in (
        *(omit(*personal), omit(14, 15), omit(*range(7)), [noise(6, (10, 10))]),
        *([*omit(), *variates], [loss, *omit()], [*omit(2), loss]),
    ):
        with pytest.raises(InputError, match=REFUSED):
            check_list(NETWORK, order, personal, trained, names)


@pytest.mark.parametrize("body", [W, W[:16]], ids=["whole", "submodel"])
def test_a_personal_layer_in_a_list_may_have_another_shape(body):
    check_list([W, HEAD, ZEROS], [0, 1, 2], [1, 2], train([body, HEAD[:3], A[:3]]))


def test_a_whole_list_is_read_by_its_places_whatever_the_values():
    found = send(name_list([W, A, B]), name_list([1.01 * W, 1.01 * B, A]), ["2"])
    np.testing.assert_equal(found, [1.01 * W, 1.01 * B, B])


@pytest.mark.parametrize("feedback", ["ef", "ef21"])
@pytest.mark.parametrize(
    "sent", [[W, ZEROS, ZEROS, ZEROS], [V, HEAD, V.T, HEAD[::-1]], [A, W, LONG, B]]
)
def test_no_list_with_omitted_or_inserted_arrays_sends_a_personal_one(sent, feedback):
    indices = range(len(sent))
    orders = [list(x) for n in indices for x in combinations(indices, n + 1)]
    for personal, order in product(indices, orders):
        trained = train(sent)
        trained[personal] = own = noise(200, sent[personal].shape)
        arrays, loss = [trained[i] for i in order], ONES[:1]
        for returned in arrays, [loss, *arrays], [*arrays, loss]:
            try:
                found = send(
                    name_list(sent),
                    name_list(returned),
                    [str(personal)],
                    feedback=feedback,
                )
            except InputError:
                assert returned is not arrays or len(order) < len(sent)
            else:
                assert not any(np.array_equal(x, own) for x in found), (personal, order)


OWN, NAMED = noise(7, (32,)), {"w": W, "b": A, "head": ZEROS}


def send_records(records, personal):
    received = build_model(NAMED)
    model = Model({k: record_of_views(x) for k, x in records.items()}, received)
    request = replace(REQUEST, personal=personal)
    return plan_update(received, model, request, {}).arrays.after.values()


@pytest.mark.parametrize(
    "records",
    [
        {"arrays": {"w": W, "b": A}},
        {"model": {"head": OWN, "w": W}},
        {"arrays": {"w": W, "head": OWN[:5]}},
        {"arrays": {"w": W, "b": A}, "variates": {"b": B}},
        {"arrays": {"w": W, "head": OWN, "sum": LONG}},
        {"counts": {"classes": np.arange(32)}, "arrays": {"w": W, "head": OWN}},
    ],
)
def test_received_names_identify_a_personal_array(records):
    found = send_records(records, ("head",))
    assert any(np.array_equal(x, W) for x in found)
    assert not any(np.isin(OWN, x).any() for x in found)


@pytest.mark.parametrize(
    ("records", "advice"),
    [
        ({"arrays": {"net.w": W, "net.b": A, "net.head": OWN}}, "Return all arrays"),
        ({"arrays": {"w": W, "local": OWN[:5]}}, "Return all arrays"),
        ({"arrays": {"0": W, "1": OWN}}, "Return all arrays"),
        ({"arrays": {"w": W}, "best": {"0": W, "1": A, "2": OWN}}, "Return all arrays"),
        ({"arrays": {"head": B}, "best": {"head": OWN[:5]}}, "add 'best/head' to"),
        ({"sums": {"w": W}, "model": {"head": OWN}}, "add 'model/head' to"),
        ({"arrays": {"head": OWN, "copy": 2 * OWN}}, "Omit the new array"),
        ({"arrays": {"head": OWN, "copy": OWN.reshape(4, 8)}}, "Omit the new array"),
    ],
)
def test_a_reply_with_another_array_that_may_be_personal_is_refused(records, advice):
    with pytest.raises(InputError, match=f"{REFUSED}.*{advice}"):
        send_records(records, ("head",))


def test_a_shared_name_is_sent_whatever_the_array_resembles():
    found = send(NAMED, NAMED | {"b": OWN, "head": OWN}, ["head"])
    np.testing.assert_equal(found, [W, OWN, ZEROS])


def test_personal_arrays_cannot_move_if_the_server_has_a_feedback_state():
    check_list([W, A, HEAD], [0, 1, 2], [2], feedback="ef21")
    with pytest.raises(InputError, match="With a stateful method"):
        send(NAMED, name_list(train(NAMED.values())), ["head"], feedback="ef21")


def test_other_settings_follow_a_shifted_array_of_zeros_too():
    result = plan(
        name_list([W, LONG, ZEROS]), name_list(train([W, ZEROS])), exact=("2",)
    )
    assert result.plans["2"].reason == "listed"


def test_a_shifted_vector_is_no_slice_of_a_longer_one():
    received = build_model(name_list([W, np.ones(64, np.float32), ONES]))
    assert not find_slices(received, build_model(name_list(train([W, ONES]))))


@pytest.mark.parametrize("api", APIS)
def test_the_strategy_gets_the_servers_copies_of_personal_arrays(api):
    seen = []
    app = ListApp(
        NETWORK,
        lambda model, *_: train(model),
        lambda model, replies, _: seen.extend(replies) or model,
        num_rounds=2,
    )
    app.run(api, {"personal": NORMS, "uplink": "identity()"})
    assert len(seen) == 6
    for reply in seen:
        for i, x in enumerate(reply):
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
    app = WithRefusals(sent, lambda model, *_: train(model[:2]) + own, num_rounds=1)
    app.run(api, {"personal": [4, 5]})
    assert not seen
    assert "a list of 4 instead of 6 arrays" in caplog.text


@pytest.mark.parametrize(
    ("tensor_type", "code", "examples"),
    [
        ("custom", Code.OK, 1),
        ("numpy.ndarray", Code.FIT_NOT_IMPLEMENTED, 1),
        ("numpy.ndarray", Code.OK, 0),
    ],
)
def test_no_legacy_result_holds_personal_arrays(tensor_type, code, examples):
    own = ndarrays_to_parameters([W, OWN]).tensors

    class Site(Client):
        def fit(self, ins):
            return FitRes(Status(code, ""), Parameters(own, tensor_type), examples, {})

    request = replace(REQUEST, run_id=secrets.token_bytes(16), personal=("1",)).pack()
    model = wire.pack_model(ArrayRecord([W, A]))
    sent = Parameters(wire.pack_request("a", request, model), wire.REQUEST_TYPE)
    result = CompressedClient(Site()).fit(FitIns(sent, {}))
    assert OWN.tobytes() not in b"".join(result.parameters.tensors)
    assert code == Code.OK or result.status == Status(code, "")


def exchange(app, personal, message_type):
    grid = CompressedGrid(LoopbackGrid(app, 1), uplink="identity()", personal=personal)
    content = RecordDict({"arrays": record_of_views({"w": W, "head.w": HEAD})})
    message = Message(content, *grid.get_node_ids(), message_type)
    (reply,) = grid.send_and_receive([message])
    return reply


@pytest.mark.parametrize("message_type", ["train", "evaluate"])
@pytest.mark.parametrize("keys", list(permutations(["arrays", "variates"])))
def test_another_record_is_refused_until_its_arrays_are_listed(keys, message_type):
    app = ClientApp(mods=[CompressionMod()])
    variates = {"w": noise(8, W.shape, 0.01), "head.w": noise(9, HEAD.shape, 0.01)}
    model = {"w": 1.01 * W, "head.w": noise(7, HEAD.shape)}
    records = {"arrays": model, "variates": variates}

    @getattr(app, message_type)()
    def answer(message, context):
        content = RecordDict({key: record_of_views(records[key]) for key in keys})
        content["metrics"] = MetricRecord({"num-examples": 1})
        return Message(content, reply_to=message)

    refused = exchange(app, ["head.*"], message_type)
    assert "add 'variates/head.*' to personal=" in refused.error.reason
    content = exchange(app, ["head.*", "variates/head.*"], message_type).content
    for key, head in ("arrays", HEAD), ("variates", 0 * HEAD):
        found = content[key]
        np.testing.assert_allclose(found["w"].numpy(), records[key]["w"], atol=1e-6)
        np.testing.assert_equal(found["head.w"].numpy(), head)


@pytest.mark.parametrize("is_list", [False, True])
def test_moments_are_sent_only_if_they_belong_to_shared_arrays(is_list, caplog):
    app, seen = ClientApp(mods=[CompressionMod()]), set()
    moments = {"first/w": W, "first/head": OWN}

    @app.train()
    def answer(message, context):
        content = {"arrays": message.content["arrays"], KEY: record_of_views(moments)}
        content["metrics"] = MetricRecord({"num-examples": 1})
        return Message(RecordDict(content), reply_to=message)

    compress = MomentExchange._compress_moments

    def watch(self, trained, num_examples):
        seen.update(trained)
        return compress(self, trained, num_examples)

    model = name_list([W, A], () if is_list else ("w", "head"))
    strategy = Compressed(
        FedAvg(fraction_evaluate=0.0), personal=[*model][1:], moments=True
    )
    with patch.object(MomentExchange, "_compress_moments", watch):
        strategy.start(LoopbackGrid(app, 2), record_of_views(model), 1)
    assert seen == (set() if is_list else {"first/w"})
    assert ("may belong to an array of personal=" in caplog.text) == is_list
