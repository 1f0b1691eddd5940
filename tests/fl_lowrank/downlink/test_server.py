"""Tests for the server's downlink: lossless arrays, and the sizes of deltas."""

from __future__ import annotations

import pytest
import torch
from torch import Tensor

from fl_lowrank.compat.downlink import upgrade_downlink
from fl_lowrank.downlink.reference_model import fingerprint
from fl_lowrank.downlink.server import Downlink
from fl_lowrank.plan.rules import ArrayPlan, Mode, Reason
from fl_lowrank.plan.values import is_nonzero_symmetric, is_simplex
from fl_lowrank.protocol_versions import NEWEST, PLANS
from fl_lowrank.strategies.checkpoint.references import ReferenceFolder
from tests.support.downlink_network import Network, normal, to_model

WATERFILL = "waterfill(ratio=0.02, nmse=0.5)"


def report(server: Downlink, tensors: dict[str, Tensor], **reasons: Reason) -> None:
    """Record a reply in which the named arrays were lossless."""
    plans = {n: ArrayPlan(Mode.EXACT, reasons.get(n, Reason.DEFAULT)) for n in tensors}
    server.planner.record_reply(plans, to_model(tensors).identities)


def list_lossless(network: Network) -> dict[str, Reason]:
    costs = network.costs["a"].values()
    return {c.name: c.reason for c in costs if c.mode in (Mode.EXACT, Mode.LOSSLESS)}


def test_arrays_that_must_be_lossless_arrive_unchanged() -> None:
    """The server detects probabilities itself, and clients report the other array."""
    client = Network(WATERFILL)
    for server_round in range(4):
        probabilities = normal(9, 40, seed=server_round).softmax(-1)
        factors = normal(40, 50, seed=server_round).exp() * 1e-3**server_round
        model = {
            "w": normal(100, 100, seed=server_round),
            "p": probabilities,
            "factors": factors,
        }
        found = client.get(model, server_round)
        assert not torch.equal(found["w"], model["w"])
        assert torch.equal(found["p"], probabilities)
        assert torch.equal(found["factors"], factors)
        report(client.server, model, factors=Reason.ONE_SIGN)
    assert list_lossless(client) == {"p": "probabilities", "factors": "one-sign"}


@pytest.mark.parametrize(
    ("reason", "num_rounds"), [(Reason.SYMMETRIC, 1), (Reason.RECOMPUTED, 5)]
)
@pytest.mark.quick_cases("symmetric-1")
def test_a_report_expires(reason: Reason, num_rounds: int) -> None:
    client, is_exact = Network(WATERFILL), []
    for server_round in range(9):
        model = {"w": normal(100, 100), "v": normal(40, 50, seed=1)}
        model = {n: x + 0.01 * server_round * x.roll(1) for n, x in model.items()}
        found = client.get(model, server_round)
        is_exact.append(torch.equal(found["v"], model["v"]))
        report(client.server, model, **{"v": reason} if server_round == 0 else {})
    assert is_exact == [False, *[True] * num_rounds, *[False] * (8 - num_rounds)]


@pytest.mark.ci
def test_repeated_report_lasts_longer() -> None:
    client = Network(WATERFILL)
    server = client.server
    lossless = []
    for server_round in range(10):
        model = {
            "w": normal(100, 100, seed=1),
            "v": normal(40, 50) + 0.01 * server_round,
        }
        client.get(model, server_round)
        lossless.append("v" in list_lossless(client))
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
    client = Network(WATERFILL)
    for server_round in range(3):
        model = {"w": torch.eye(100) + 0.01 * server_round * normal(100, 100)}
        found = client.get(model, server_round)
        assert torch.equal(found["w"], model["w"]) == (server_round == 0)
    assert not list_lossless(client)


def test_minority_report_does_not_make_an_array_lossless() -> None:
    client = Network(WATERFILL)
    server = client.server
    model = {"w": normal(100, 100)}
    report(server, model, w=Reason.PRUNED)
    for _ in range(2):
        report(server, model)
    client.get(model, 0)
    assert not list_lossless(client)


def test_restarted_server_does_not_send_a_stale_model(tmp_path) -> None:
    """All models are of the same round."""
    models = [{"w": normal(100, 100, seed=seed)} for seed in (0, 1, 0, 2)]
    client = Network(WATERFILL)
    for model in models:
        client.restart(tmp_path / "run")
        assert (
            torch.dist(client.get(model, 0)["w"], model["w"]) < 0.1 * model["w"].norm()
        )


def test_reference_advances_every_round_if_all_train_and_few_evaluate() -> None:
    network = Network(WATERFILL, 8)
    for server_round in range(5):
        model = {"w": normal(100, 100) + 0.01 * normal(100, 100, seed=server_round + 1)}
        for clients in ("a", "abcdefgh"):
            network.send(model, server_round, clients)
        assert (len(network.messages["h"].links), network.messages["h"].rest) == (
            1,
            b"",
        )


def test_delta_size_grows_smoothly_with_the_model_error() -> None:
    """An error just above the limit must not cost as much as an initial model."""
    x, noise = (normal(100, 100, seed=seed) for seed in (0, 1))
    sizes = []
    for size in (0.1, 0.2, 0.3, 1.0):
        network = Network("waterfill(ratio=0.02)")
        network.get({"w": x}, 0, trains=False)
        network.server.activity.record_update("a", 1, size)
        w = x + size * noise
        assert (torch.dist(network.get({"w": w}, 1)["w"], w) / w.norm()) ** 2 < 0.015
        sizes.append(network.count_bytes())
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


@pytest.mark.parametrize("version", [PLANS, NEWEST])
def test_a_checkpoint_with_one_shared_reference_opens(version: int, tmp_path) -> None:
    """Its run keeps its rules. Clients of release 0.8 may hold an approximation."""
    model = {"w": normal(100, 100), "p": normal(9, 40).softmax(-1)}
    client = Network(WATERFILL)
    client.get(model, 0, version=version, trains=False)
    state = {
        **{"exact": [], "tensors": model, "links": [], "number": 0, "reads": version},
        **{"held": {"a": fingerprint(model, version)}, "refusals": {}, "state": {}},
    }
    client.server = Network(WATERFILL).server
    ReferenceFolder(tmp_path).load(client.server, upgrade_downlink(state))
    for number in (1, 2):
        model = model | {"p": (normal(9, 40) * (1 + number / 99)).softmax(-1)}
        found = client.get(model, number)
        is_first = client.messages["a"].links[0].before == 0
        assert is_first == (number == 1 and version == NEWEST)
        assert torch.equal(found["p"], model["p"]) == is_first
        client.restart(tmp_path / "run")


def test_an_older_client_gets_its_own_fingerprints_and_all_lossless_bits() -> None:
    network = Network(num_nodes=2)
    for number in range(3):
        model = {
            "w": normal(100, 100),
            "p": (9 * normal(9, 40, seed=number)).softmax(-1),
        }
        network.get(model, number)
        assert torch.equal(
            network.get(model, number, "b", version=PLANS)["p"], model["p"]
        )
        assert network.messages["b"].reference == fingerprint(
            network.states["b"].tensors
        )


def test_a_compressor_keeps_its_state_from_one_delta_to_the_next() -> None:
    """With its warm start, PowerSGD comes close to each delta's best approximation."""
    network, model = Network("powersgd(rank=1)"), {"w": normal(80, 60)}
    held = network.get(model, 0)["w"]
    signal = 0.01 * normal(80, 1, seed=1) * normal(1, 60, seed=2)
    for number in range(1, 6):
        delta = signal + 0.02 * normal(80, 60, seed=10 + number)
        before, held = held, network.get({"w": held + delta}, number)["w"]
        best = torch.linalg.matrix_norm(delta, 2)
        if number > 2:
            assert 0.98 * best < torch.dist(held, before) < 1.01 * best
