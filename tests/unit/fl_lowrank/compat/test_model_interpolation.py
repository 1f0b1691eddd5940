"""Runs resumed from release 0.5 keep using the slopes that clients reported."""

import numpy as np
from flwr.app import Array, ArrayRecord

from fl_lowrank.compat.model_interpolation import interpolate_to_client_model
from fl_lowrank.downlink.precision import Requirements
from fl_lowrank.downlink.server import Downlink
from fl_lowrank.flower.model import Model
from fl_lowrank.flower.sent_model import SentModel
from fl_lowrank.parsing.scheduled import parse_scheduled


def test_resumed_old_runs_interpolate_towards_the_clients_model() -> None:
    old, new = (np.random.default_rng(i).normal(size=(2, 50)) for i in (0, 1))
    new = old + new / 9
    server = Downlink(Requirements(parse_scheduled("*: topk(fraction=0.2)")), (), 0)
    for server_round, (a, b) in enumerate((old, new)):
        model = Model({"": ArrayRecord({"a": Array(a), "b": Array(b)})})
        server.begin(server_round, "x", trains=True)
        server.send(model, {"x": ()}, 1)
        server.record_reply("x")
    reference = server.store.read(server.store.references[server.clients["x"].held])
    assert not np.allclose(reference["a"], new[0])
    server.slopes = {"a": 0.3, "gone": 0.0}
    arrays = ArrayRecord({"a": Array(new[0]), "b": Array(new[1])})
    found = interpolate_to_client_model(server, SentModel({"arrays": arrays}))
    np.testing.assert_allclose(
        found.views["a"], 0.3 * new[0] + 0.7 * reference["a"].numpy()
    )
    np.testing.assert_array_equal(found.views["b"], new[1])
