"""What a server sends of a model, and what it makes of the numbers alone."""

from __future__ import annotations

import pytest
import torch
from torch import Tensor

from fl_lowrank.downlink.client import apply_broadcast
from fl_lowrank.downlink.delta import compress_delta
from fl_lowrank.downlink.lineage import Lineage
from fl_lowrank.downlink.message import Broadcast
from fl_lowrank.downlink.server import Downlink
from fl_lowrank.feedback_state.client import ClientState
from fl_lowrank.model.array_kinds import is_symmetric_or_simplex
from fl_lowrank.model.codec import ModelCodec, layout_of
from fl_lowrank.parsing.scheduled import parse_scheduled
from fl_lowrank.rng import Rng
from fl_lowrank.wire.array_encoding import ArrayEncoding
from fl_lowrank.wire.manifest import Manifest
from fl_lowrank.wire.protocol_versions import NEWEST
from fl_lowrank.wire.requests import TRAIN, Request

WATERFILL = "waterfill(ratio=0.02, nmse=0.5)"


def normal(*shape: int, seed: int = 0) -> Tensor:
    return torch.randn(*shape, generator=torch.Generator().manual_seed(seed))


class Client:
    """Follows what one server sends."""

    def __init__(self, server: Downlink) -> None:
        self.server, self.memory, self.seq = server, None, 0

    def get(self, model: dict[str, Tensor], number: int) -> dict[str, Tensor] | None:
        """Give the model as it arrives; None if it is sent whole."""
        if self.server.inspect_model(hash(str(model)) or 1, lambda: dict(model)):
            return None
        (sent,) = self.server.send({"a": NEWEST}, number, lambda: dict(model), 1)
        self.seq += 1
        request = Request(TRAIN, bytes(16), 0, (0, self.seq), 0, 0, 1.0, 0.0)
        data, whole = Broadcast.unpack(sent.data), dict(sent.uncompressed_arrays)
        memory: ClientState | None = self.memory
        self.memory, found = apply_broadcast(memory, request, data, whole, {})
        self.server.record_reply("a")
        return found


def leader(text: str = WATERFILL) -> Downlink:
    return Downlink(parse_scheduled(text), (), 0)


def test_arrays_that_must_be_lossless_arrive_unchanged() -> None:
    """Shares by their numbers, others as most clients tell; the rest is compressed."""
    client = Client(leader())
    told = Manifest(
        ways={
            "factors": ArrayEncoding("lossless", "positive"),
            "mask": ArrayEncoding("exact"),
        }
    )
    for number in range(4):
        shares = normal(9, 40, seed=number).softmax(-1)
        factors = normal(40, 50, seed=number).exp() * 1e-3**number
        model = {"w": normal(100, 100, seed=number), "p": shares, "factors": factors}
        found = client.get(model, number)
        assert found is not None
        assert not torch.equal(found["w"], model["w"])
        assert torch.equal(found["p"], shares)
        assert torch.equal(found["factors"], factors)
        client.server.record_encodings(told)
    assert client.server.lossless == {"p", "factors", "mask"}


def test_weights_may_begin_as_an_identity_matrix() -> None:
    client = Client(leader())
    for number in range(3):
        model = {"w": torch.eye(100) + 0.01 * number * normal(100, 100)}
        found = client.get(model, number)
        assert found is not None
        assert torch.equal(found["w"], model["w"]) == (number == 0)
    assert not client.server.lossless


def test_one_client_alone_does_not_decide() -> None:
    server = leader()
    server.record_encodings(Manifest(ways={"w": ArrayEncoding("exact")}))
    for _ in range(2):
        server.record_encodings(Manifest())
    Client(server).get({"w": normal(100, 100)}, 0)
    assert not server.lossless


def test_after_a_restart_no_older_model_is_sent() -> None:
    """The last one went whole, and had the same number."""
    models = [{"w": normal(100, 100, seed=seed)} for seed in (0, 1, 0, 2)]
    client = Client(leader())
    assert client.get(models[0], 0) is not None
    assert client.get(models[1], 0) is not None
    assert client.get(models[2], 0) is None
    resumed = leader()
    resumed.load_state_dict(client.server.state_dict())
    client.server = resumed
    found = client.get(models[3], 0)
    assert found is not None
    assert torch.dist(found["w"], models[3]["w"]) < 0.1 * models[3]["w"].norm()


def test_a_change_to_another_model_gets_the_bytes_that_it_needs() -> None:
    x, w = ({"w": normal(100, 100, seed=seed)} for seed in (0, 1))
    near = {"w": x["w"] + 0.01 * w["w"]}
    codec = ModelCodec("waterfill(ratio=0.02, nmse=0.9)")
    sizes = []
    for model in (w, near):
        change = compress_delta(model, x, layout_of(x), codec, {}, Rng(0))
        assert change is not None
        sizes.append(len(change.data))
        assert torch.dist(change.model["w"], model["w"]) < 0.1 * model["w"].norm()
    assert sizes[0] > 4 * sizes[1]


def test_the_reference_moves_in_each_round_if_all_train_and_few_evaluate() -> None:
    server, everybody = leader(), dict.fromkeys(map(str, range(20)), NEWEST)
    for number in range(5):
        model = {"w": normal(100, 100) + 0.01 * normal(100, 100, seed=number + 1)}
        for clients in ({"0": NEWEST}, everybody):
            server.send(clients, number, lambda model=model: model, 20)
        assert server.chain is not None
        assert len(server.chain.links) == number + 1


def test_delta_size_grows_smoothly_with_the_model_error() -> None:
    """A little above the limit a change took as many as a first model."""
    x, noise = (normal(100, 100, seed=seed) for seed in (0, 1))
    codec, sizes = ModelCodec("waterfill(ratio=0.02)"), []
    for size in (0.1, 0.2, 0.3, 1.0):
        model = {"w": x + size * noise}
        change = compress_delta(model, {"w": x}, layout_of(model), codec, {}, Rng(0))
        assert change is not None
        sizes.append(len(change.data))
        lacks = torch.dist(change.model["w"], model["w"]) / model["w"].norm()
        assert lacks**2 < 0.015
    assert sizes == sorted(sizes)
    assert sizes[1] < 0.4 * sizes[3]


@pytest.mark.parametrize(
    ("x", "wanted"),
    [
        (normal(20, 20) @ normal(20, 20).T, True),
        (normal(5, 20).softmax(-1), True),
        (normal(5, 20).softmax(0), True),
        (normal(20, 20), False),
        (normal(5, 20).exp(), False),
        (torch.ones(()), False),
        (torch.zeros(0, 3), False),
        (torch.zeros(3, 3), False),
        (torch.full((3, 3), float("-inf")), False),
    ],
)
def test_arrays_that_are_not_weights_are_detected(x: Tensor, *, wanted: bool) -> None:
    assert is_symmetric_or_simplex(x.numpy()) == wanted


def test_alternating_models_have_separate_lineages() -> None:
    """The first of each is unknown; then one goes on, and the others travel whole."""
    lineage, found = Lineage(), []
    for number in range(9):
        line, step = number % 3, 0.01 * normal(300, seed=number)
        lineage.add({"w": normal(300, seed=100 + line) + step})
        found.append(lineage.is_followed)
    assert found == [True] * 3 + [False, False, True] * 2


def test_a_steadily_moving_model_is_tracked() -> None:
    lineage, x = Lineage(), normal(300)
    for number in range(40):
        x = x + normal(300, seed=number) - 0.9 * (number % 2) * normal(300, seed=number)
        lineage.add({"w": x})
        assert lineage.is_followed
        assert not lineage.is_new


def test_trainings_of_earlier_releases_keep_their_rules() -> None:
    """Their checkpoints do not say that the server judges what bears no loss."""
    models = [
        {"w": normal(100, 100, seed=seed), "p": normal(9, 40, seed=seed).softmax(-1)}
        for seed in range(3)
    ]
    client = Client(leader())
    client.get(models[0], 0)
    plain = client.server.state_dict()
    for name in ("judges", "lossless", "model"):
        del plain[name]
    for number in (1, 2):
        client.server = leader()
        client.server.load_state_dict(plain)
        found = client.get(models[number], number)
        assert found is not None
        assert not torch.equal(found["p"], models[number]["p"])
        plain = client.server.state_dict()
