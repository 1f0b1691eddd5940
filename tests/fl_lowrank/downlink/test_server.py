"""Tests for the server's downlink: lossless arrays, delta sizes and lineages."""

from __future__ import annotations

import pytest
import torch
from torch import Tensor

from fl_lowrank.compat.plans import upgrade_downlink_state
from fl_lowrank.downlink.client import apply_broadcast
from fl_lowrank.downlink.delta import Delta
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
from fl_lowrank.wire.protocol_versions import NEWEST, PLANS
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
    """A client that applies the broadcasts of one server."""

    def __init__(self, server: Downlink) -> None:
        self.server, self.memory, self.seq = server, None, 0

    def get(
        self, model: dict[str, Tensor], server_round: int
    ) -> dict[str, Tensor] | None:
        """Return the decoded model, or None if it bypasses the reference."""
        if (planned := offer(self.server, model)) is None:
            return None
        (sent,) = self.server.send(planned, server_round, {"a": NEWEST}, 1)
        self.seq += 1
        request = Request(TRAIN, bytes(16), 0, (0, self.seq), 0, 0, 1.0, 0.0)
        data, uncompressed = Broadcast.unpack(sent.data), dict(sent.uncompressed_arrays)
        memory: ClientState | None = self.memory
        self.memory, found = apply_broadcast(memory, request, data, uncompressed, {})
        self.server.record_reply("a")
        return found


def make_downlink(spec: str = WATERFILL) -> Downlink:
    return Downlink(parse_scheduled(spec), (), 0)


def test_arrays_that_must_be_lossless_arrive_unchanged() -> None:
    """The server detects probabilities itself, and clients report the other array."""
    client = Client(make_downlink())
    for server_round in range(4):
        probabilities = normal(9, 40, seed=server_round).softmax(-1)
        factors = normal(40, 50, seed=server_round).exp() * 1e-3**server_round
        model = {
            "w": normal(100, 100, seed=server_round),
            "p": probabilities,
            "factors": factors,
        }
        found = client.get(model, server_round)
        assert found is not None
        assert not torch.equal(found["w"], model["w"])
        assert torch.equal(found["p"], probabilities)
        assert torch.equal(found["factors"], factors)
        report(client.server, model, factors=Reason.ONE_SIGN)
    assert list_lossless(client.server) == {"p": "probabilities", "factors": "one-sign"}


@pytest.mark.parametrize(
    ("reason", "num_rounds"), [(Reason.SYMMETRIC, 1), (Reason.RECOMPUTED, 5)]
)
def test_a_report_expires_and_the_array_returns_without_error(
    reason: Reason, num_rounds: int
) -> None:
    client, is_exact = Client(make_downlink()), []
    for server_round in range(9):
        model = {"w": normal(100, 100), "v": normal(40, 50, seed=1)}
        model = {n: x + 0.01 * server_round * x.roll(1) for n, x in model.items()}
        found = client.get(model, server_round)
        assert found is not None
        is_exact.append(torch.equal(found["v"], model["v"]))
        report(client.server, model, **{"v": reason} if server_round == 0 else {})
    # One more lossless round puts the array back into the reference.
    assert is_exact == [False, *[True] * (num_rounds + 1), *[False] * (7 - num_rounds)]


def test_repeated_report_lasts_longer() -> None:
    server, lossless = make_downlink(), []
    for server_round in range(10):
        model = {
            "w": normal(100, 100, seed=1),
            "v": normal(40, 50) + 0.01 * server_round,
        }
        offer(server, model)
        lossless.append("v" in list_lossless(server))
        report(
            server, model, **{"v": Reason.SYMMETRIC} if server_round in (0, 3) else {}
        )
    assert [n for n, is_lossless in enumerate(lossless) if is_lossless] == [
        1,
        4,
        5,
        6,
        7,
    ]


def test_identity_matrix_is_lossless_only_until_it_is_trained() -> None:
    client = Client(make_downlink())
    for server_round in range(3):
        model = {"w": torch.eye(100) + 0.01 * server_round * normal(100, 100)}
        found = client.get(model, server_round)
        assert found is not None
        assert torch.equal(found["w"], model["w"]) == (server_round == 0)
    assert not list_lossless(client.server)


def test_minority_report_does_not_make_an_array_lossless() -> None:
    server, model = make_downlink(), {"w": normal(100, 100)}
    report(server, model, w=Reason.PRUNED)
    for _ in range(2):
        report(server, model)
    Client(server).get(model, 0)
    assert not list_lossless(server)


def test_restarted_server_does_not_send_a_stale_model() -> None:
    """The last model before the restart was sent uncompressed, in the same round."""
    models = [{"w": normal(100, 100, seed=seed)} for seed in (0, 1, 0, 2)]
    client = Client(make_downlink())
    assert client.get(models[0], 0) is not None
    assert client.get(models[1], 0) is not None
    assert client.get(models[2], 0) is None
    resumed = make_downlink()
    resumed.load_state_dict(client.server.state_dict())
    client.server = resumed
    found = client.get(models[3], 0)
    assert found is not None
    assert torch.dist(found["w"], models[3]["w"]) < 0.1 * models[3]["w"].norm()


def compress_delta(model, reference, codec: ModelCodec) -> Delta:
    plans = {name: ArrayPlan(Mode.COMPRESSED, Reason.DEFAULT, name) for name in model}
    arguments = layout_of(model), lambda _: model, plans, lambda plans, _: plans
    delta = Delta(reference, *arguments, limits_error=True)
    assert delta.compress(codec) is not None
    return delta


def test_delta_to_an_unrelated_model_may_exceed_the_budget() -> None:
    x, w = ({"w": normal(100, 100, seed=seed)} for seed in (0, 1))
    near = {"w": x["w"] + 0.01 * w["w"]}
    codec = ModelCodec("waterfill(ratio=0.02, nmse=0.9)")
    sizes = []
    for model in (w, near):
        delta = compress_delta(model, x, codec)
        sizes.append(len(delta.data))
        assert torch.dist(delta.result["w"], model["w"]) < 0.1 * model["w"].norm()
    assert sizes[0] > 4 * sizes[1]


def test_reference_advances_every_round_if_all_train_and_few_evaluate() -> None:
    server, all_clients = make_downlink(), dict.fromkeys(map(str, range(20)), NEWEST)
    for server_round in range(5):
        model = {"w": normal(100, 100) + 0.01 * normal(100, 100, seed=server_round + 1)}
        for clients in ({"0": NEWEST}, all_clients):
            server.send(offer(server, model), server_round, clients, 20)
        assert server.chain is not None
        assert len(server.chain.links) == server_round + 1


def test_delta_size_grows_smoothly_with_the_model_error() -> None:
    """An error just above the limit must not cost as much as an initial model."""
    x, noise = (normal(100, 100, seed=seed) for seed in (0, 1))
    codec, sizes = ModelCodec("waterfill(ratio=0.02)"), []
    for size in (0.1, 0.2, 0.3, 1.0):
        model = {"w": x + size * noise}
        delta = compress_delta(model, {"w": x}, codec)
        sizes.append(len(delta.data))
        error = torch.dist(delta.result["w"], model["w"]) / model["w"].norm()
        assert error**2 < 0.015
    assert sizes == sorted(sizes)
    assert sizes[1] < 0.4 * sizes[3]


@pytest.mark.parametrize(
    ("x", "expected"),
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
def test_arrays_that_are_not_weights_are_detected(x: Tensor, *, expected: bool) -> None:
    assert (is_nonzero_symmetric(x.numpy()) or is_simplex(x.numpy())) == expected


def test_alternating_models_have_separate_lineages() -> None:
    """After each model has been seen once, the reference follows only one of them."""
    lineage, found = Lineage(), []
    for server_round in range(9):
        line, step = server_round % 3, 0.01 * normal(300, seed=server_round)
        lineage.add({"w": (normal(300, seed=100 + line) + step).numpy()})
        found.append(lineage.is_followed)
    assert found == [True] * 3 + [False, False, True] * 2


def test_a_steadily_moving_model_is_tracked() -> None:
    lineage, x = Lineage(), normal(300)
    for server_round in range(40):
        x = (
            x
            + normal(300, seed=server_round)
            - 0.9 * (server_round % 2) * normal(300, seed=server_round)
        )
        lineage.add({"w": x.numpy()})
        assert lineage.is_followed
        assert not lineage.is_new


@pytest.mark.parametrize("size", [1, 20])
@pytest.mark.parametrize("rate", [0.0, 1e-3])
def test_alternating_hyperparameters_do_not_start_a_lineage(
    size: int, rate: float
) -> None:
    lineage, x = Lineage(), normal(5000)
    for server_round in range(8):
        x = x + rate * normal(5000, seed=server_round + 1)
        lineage.add(
            {
                "w": x.numpy(),
                "h": torch.full((size,), 50.0 * (server_round % 2)).numpy(),
            }
        )
        assert lineage.is_followed
        assert not lineage.is_new


def test_alternating_heads_on_a_frozen_backbone_are_separate_lineages() -> None:
    lineage, backbone, found = Lineage(), normal(50_000).numpy(), []
    for server_round in range(6):
        lineage.add(
            {"w": backbone, "head": normal(300, seed=1 + server_round % 2).numpy()}
        )
        found.append(lineage.is_followed)
    assert found == [True, True, False, True, False, True]


def test_runs_of_older_releases_keep_their_rules() -> None:
    """With an old checkpoint, the server does not detect lossless arrays itself."""
    models = [
        {"w": normal(100, 100, seed=seed), "p": normal(9, 40, seed=seed).softmax(-1)}
        for seed in range(3)
    ]
    client = Client(make_downlink())
    client.get(models[0], 0)
    state = client.server.state_dict()
    for name in ("judges", "reports", "findings", "model"):
        del state[name]
    for server_round in (1, 2):
        client.server = make_downlink()
        client.server.load_state_dict(upgrade_downlink_state(state))
        found = client.get(models[server_round], server_round)
        assert found is not None
        assert not torch.equal(found["p"], models[server_round]["p"])
        state = client.server.state_dict()


@pytest.mark.parametrize("resumes", [False, True])
def test_an_older_client_gets_a_fingerprint_that_it_can_verify(resumes: bool) -> None:
    client, model = Client(make_downlink()), {"w": normal(100, 100)}
    client.get(model, 0)
    quick = client.server.chain.end
    assert quick != fingerprint(client.server.chain.tensors)
    if resumes:
        stored, client.server = client.server.state_dict(), make_downlink()
        client.server.load_state_dict(stored)
        assert client.server.chain.end == quick
    (sent,) = client.server.send(offer(client.server, model), 0, {"old": PLANS}, 2)
    assert Broadcast.unpack(sent.data).reference == fingerprint(
        sent.uncompressed_arrays
    )
    moved = model["w"] + 0.01 * normal(100, 100, seed=1)
    assert torch.allclose(client.get({"w": moved}, 1)["w"], moved, atol=0.1)
