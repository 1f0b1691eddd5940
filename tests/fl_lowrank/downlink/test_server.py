"""What a server sends of a model, and what it makes of the numbers alone."""

from __future__ import annotations

import pytest
import torch
from torch import Tensor

from fl_lowrank.compat.plans import upgrade_downlink_state
from fl_lowrank.downlink.client import apply_broadcast
from fl_lowrank.downlink.delta import compress_delta
from fl_lowrank.downlink.lineage import Lineage
from fl_lowrank.downlink.message import Broadcast
from fl_lowrank.downlink.reference_model import fingerprint
from fl_lowrank.downlink.server import Downlink
from fl_lowrank.feedback_state.client import ClientState
from fl_lowrank.flower.arrays import Model, record_of_views
from fl_lowrank.model.codec import ModelCodec, layout_of
from fl_lowrank.parsing.scheduled import parse_scheduled
from fl_lowrank.plan.rules import ArrayPlan, Mode, Reason
from fl_lowrank.plan.values import is_nonzero_symmetric, is_simplex
from fl_lowrank.rng import Rng
from fl_lowrank.wire.protocol_versions import NEWEST
from fl_lowrank.wire.requests import TRAIN, Request

WATERFILL = "waterfill(ratio=0.02, nmse=0.5)"


def normal(*shape: int, seed: int = 0) -> Tensor:
    return torch.randn(*shape, generator=torch.Generator().manual_seed(seed))


def to_model(tensors: dict[str, Tensor]) -> Model:
    return Model({"": record_of_views({n: x.numpy() for n, x in tensors.items()})})


def offer(server: Downlink, tensors: dict[str, Tensor]) -> Model | None:
    """Plan a model; return it unless it bypasses the reference."""
    model = to_model(tensors)
    return None if server.plan_model(model, fingerprint(tensors)) else model


def report(server: Downlink, tensors: dict[str, Tensor], **reasons: Reason) -> None:
    """Record a reply in which the named arrays were lossless."""
    plans = {n: ArrayPlan(Mode.EXACT, reasons.get(n, Reason.DEFAULT)) for n in tensors}
    server.planner.record_reply(plans, to_model(tensors).identities)


def list_lossless(server: Downlink) -> dict[str, Reason]:
    return {n: p.reason for n, p in server.current.plans.items() if not p.is_lossy}


class Client:
    """Follows what one server sends."""

    def __init__(self, server: Downlink) -> None:
        self.server, self.memory, self.seq = server, None, 0

    def get(self, model: dict[str, Tensor], number: int) -> dict[str, Tensor] | None:
        """Give the model as it arrives; None if it is sent whole."""
        if (planned := offer(self.server, model)) is None:
            return None
        (sent,) = self.server.send(planned, number, {"a": NEWEST}, 1)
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
    for number in range(4):
        shares = normal(9, 40, seed=number).softmax(-1)
        factors = normal(40, 50, seed=number).exp() * 1e-3**number
        model = {"w": normal(100, 100, seed=number), "p": shares, "factors": factors}
        found = client.get(model, number)
        assert found is not None
        assert not torch.equal(found["w"], model["w"])
        assert torch.equal(found["p"], shares)
        assert torch.equal(found["factors"], factors)
        report(client.server, model, factors=Reason.ONE_SIGN)
    assert list_lossless(client.server) == {"p": "probabilities", "factors": "one-sign"}


@pytest.mark.parametrize(
    ("reason", "num_rounds"), [(Reason.BINARY, 1), (Reason.RECOMPUTED, 5)]
)
def test_a_report_expires_and_the_array_returns_without_error(
    reason: Reason, num_rounds: int
) -> None:
    client, is_exact = Client(leader()), []
    for number in range(9):
        model = {"w": normal(100, 100), "v": normal(40, 50, seed=1)}
        model = {n: x + 0.01 * number * x.roll(1) for n, x in model.items()}
        found = client.get(model, number)
        assert found is not None
        is_exact.append(torch.equal(found["v"], model["v"]))
        report(client.server, model, **{"v": reason} if number == 0 else {})
    # One more lossless round puts the array back into the reference.
    assert is_exact == [False, *[True] * (num_rounds + 1), *[False] * (7 - num_rounds)]


def test_a_report_that_returns_holds_longer() -> None:
    server, lossless = leader(), []
    for number in range(10):
        model = {"w": normal(100, 100, seed=1), "v": normal(40, 50) + 0.01 * number}
        offer(server, model)
        lossless.append("v" in list_lossless(server))
        report(server, model, **{"v": Reason.BINARY} if number in (0, 3) else {})
    assert [n for n, is_lossless in enumerate(lossless) if is_lossless] == [
        1,
        4,
        5,
        6,
        7,
    ]


def test_weights_may_begin_as_an_identity_matrix() -> None:
    client = Client(leader())
    for number in range(3):
        model = {"w": torch.eye(100) + 0.01 * number * normal(100, 100)}
        found = client.get(model, number)
        assert found is not None
        assert torch.equal(found["w"], model["w"]) == (number == 0)
    assert not list_lossless(client.server)


def test_one_client_alone_does_not_decide() -> None:
    server, model = leader(), {"w": normal(100, 100)}
    report(server, model, w=Reason.PRUNED)
    for _ in range(2):
        report(server, model)
    Client(server).get(model, 0)
    assert not list_lossless(server)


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
            server.send(offer(server, model), number, clients, 20)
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
    assert (is_nonzero_symmetric(x.numpy()) or is_simplex(x.numpy())) == wanted


def test_alternating_models_have_separate_lineages() -> None:
    """The first of each is unknown; then one goes on, and the others travel whole."""
    lineage, found = Lineage(), []
    for number in range(9):
        line, step = number % 3, 0.01 * normal(300, seed=number)
        lineage.add({"w": (normal(300, seed=100 + line) + step).numpy()})
        found.append(lineage.is_followed)
    assert found == [True] * 3 + [False, False, True] * 2


def test_a_steadily_moving_model_is_tracked() -> None:
    lineage, x = Lineage(), normal(300)
    for number in range(40):
        x = x + normal(300, seed=number) - 0.9 * (number % 2) * normal(300, seed=number)
        lineage.add({"w": x.numpy()})
        assert lineage.is_followed
        assert not lineage.is_new


@pytest.mark.parametrize("size", [1, 20])
@pytest.mark.parametrize("rate", [0.0, 1e-3])
def test_hyperparameters_that_alternate_are_no_other_model(
    size: int, rate: float
) -> None:
    lineage, x = Lineage(), normal(5000)
    for number in range(8):
        x = x + rate * normal(5000, seed=number + 1)
        lineage.add(
            {"w": x.numpy(), "h": torch.full((size,), 50.0 * (number % 2)).numpy()}
        )
        assert lineage.is_followed
        assert not lineage.is_new


def test_heads_that_alternate_on_a_frozen_backbone_are_other_models() -> None:
    lineage, backbone, found = Lineage(), normal(50_000).numpy(), []
    for number in range(6):
        lineage.add({"w": backbone, "head": normal(300, seed=1 + number % 2).numpy()})
        found.append(lineage.is_followed)
    assert found == [True, True, False, True, False, True]


def test_trainings_of_earlier_releases_keep_their_rules() -> None:
    """Their checkpoints do not say that the server judges what bears no loss."""
    models = [
        {"w": normal(100, 100, seed=seed), "p": normal(9, 40, seed=seed).softmax(-1)}
        for seed in range(3)
    ]
    client = Client(leader())
    client.get(models[0], 0)
    plain = client.server.state_dict()
    for name in ("judges", "reports", "findings", "model"):
        del plain[name]
    for number in (1, 2):
        client.server = leader()
        client.server.load_state_dict(upgrade_downlink_state(plain))
        found = client.get(models[number], number)
        assert found is not None
        assert not torch.equal(found["p"], models[number]["p"])
        plain = client.server.state_dict()
