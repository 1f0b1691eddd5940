"""Tests for the server's downlink: lossless arrays, and the sizes of deltas."""

from dataclasses import replace

import pytest
import torch
from torch import Tensor

from fl_lowrank.compat.downlink import upgrade_downlink
from fl_lowrank.downlink.reference_model import fingerprint
from fl_lowrank.plan.rules import Mode, Reason
from fl_lowrank.plan.values import is_nonzero_symmetric, is_simplex
from fl_lowrank.strategies.checkpoint.references import ReferenceFolder
from tests.support.downlink_network import Network, normal

WATERFILL = "waterfill(ratio=0.02, nmse=0.5)"


def list_lossless(network: Network) -> dict[str, Reason]:
    costs = network.costs["a"].values()
    return {c.name: c.reason for c in costs if c.mode in (Mode.EXACT, Mode.LOSSLESS)}


def test_arrays_that_must_be_lossless_arrive_unchanged() -> None:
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
    assert list_lossless(client) == {"p": "probabilities", "factors": "one-sign"}


def test_identity_matrix_is_lossless_only_until_it_is_trained() -> None:
    client = Network(WATERFILL)
    for server_round in range(3):
        model = {"w": torch.eye(100) + 0.01 * server_round * normal(100, 100)}
        found = client.get(model, server_round)
        assert torch.equal(found["w"], model["w"]) == (server_round == 0)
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


@pytest.mark.parametrize("version", [7, 8])
def test_a_checkpoint_with_one_shared_reference_opens(version: int, tmp_path) -> None:
    """Its run keeps its rules. Clients of release 0.8 may hold an approximation."""
    model = {"w": normal(100, 100), "p": normal(9, 40).softmax(-1)}
    client = Network(WATERFILL)
    client.get(model, 0, trains=False)
    held = fingerprint(model, is_quick=version == 8)
    client.states["a"] = replace(client.states["a"], base=held)
    state = {
        **{"exact": [], "tensors": model, "links": [], "number": 0, "reads": version},
        **{"held": {"a": held}, "refusals": {}, "state": {}},
    }
    client.server = Network(WATERFILL).server
    ReferenceFolder(tmp_path).load(client.server, upgrade_downlink(state))
    for number in (1, 2):
        model = model | {"p": (normal(9, 40) * (1 + number / 99)).softmax(-1)}
        found = client.get(model, number)
        is_first = client.messages["a"].links[0].before == 0
        assert is_first == (number == 1 and version == 8)
        assert torch.equal(found["p"], model["p"]) == is_first
        client.restart(tmp_path / "run")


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
