"""Tests for the relay with its clients, under message loss and state loss."""

import pytest
import torch

from fl_lowrank import rng
from fl_lowrank.model.codec import ModelCodec
from fl_lowrank.research.consensus import (
    Choco,
    Tracking,
    contractive,
)
from fl_lowrank.research.mixing.weights import metropolis
from fl_lowrank.wire.payloads import layout_of
from tests.support.consensus_network import (
    ConsensusNetwork,
    idle,
    noisy,
)
from tests.support.relayed_algorithms import (
    ALL_EDGES,
    CYCLE,
    MIXING,
    MODEL,
    make_network,
)


def test_an_unaccounted_correction_moves_the_mean() -> None:
    """Negative control: dropping pending corrections must be detected as drift."""
    network, edges = make_network("consensus", loss=0.2)
    for step in range(30):
        network.round(step, edges(step), noisy(0.03))
        for client in network.relay.clients:
            if client.flow is not None and step % 5 == 4:
                client.flow = None
    assert float(network.missing().norm() / network.total.norm()) > 1e-3


@pytest.mark.parametrize("name", ["unequal", "gossip", "choco"])
def test_relayed_vertices_reach_consensus(name: str) -> None:
    network, edges = make_network(name, loss=0.2)
    for step in range(6):
        network.round(step, edges(step), noisy(0.3))
    before = network.distance()
    for step in range(6, 66):
        network.round(step, edges(step), idle)
    assert before > 0.1
    assert network.distance() < 0.05 * before


@pytest.mark.parametrize("name", ["consensus", "choco"])
def test_absent_vertex_rejoins_the_consensus(name: str) -> None:
    network, edges = make_network(name, loss=0.2)
    for step in range(5):
        network.round(step, edges(step), noisy(0.3))
    network.away = {2}
    mixed = network.num_mixed
    for step in range(5, 25):
        network.round(step, edges(step), noisy(0.3) if step < 10 else idle)
    assert network.num_mixed > mixed + 10  # the others kept mixing
    distance = network.distance()
    network.away = set()
    for step in range(25, 75):
        network.round(step, edges(step), idle)
    assert network.distance() < 0.05 * distance
    assert float(network.missing().norm() / network.total.norm()) < 1e-7


def test_vertex_that_lost_its_state_restarts_from_its_public_copy() -> None:
    network, edges = make_network("consensus")
    for step in range(5):
        network.round(step, edges(step), noisy(0.3))
    flow, copy = network.relay.clients[1].flow, network.relay.public[1].clone()
    assert flow is not None
    network.memories[1] = None
    network.round(5, ALL_EDGES, idle)  # the client reports the loss
    assert network.memories[1] is None
    assert not network.relay.clients[1].known
    network.away = {0, 2, 3}
    network.round(6, ALL_EDGES, idle)
    state = network.memories[1]
    assert state is not None
    torch.testing.assert_close(network.model(state), copy.double() + flow)
    # The model was equal to its public copy, so nothing is lost.
    assert float(network.missing().norm() / network.total.norm()) < 1e-7


@pytest.mark.parametrize("name", ["consensus", "choco"])
def test_stale_client_state_is_detected(name: str) -> None:
    """A client that crashes after replying may restart from its previous state."""
    network, edges = make_network(name)
    for step in range(4):
        network.round(step, edges(step), noisy(0.3))
    old = network.memories[1]
    network.round(4, ALL_EDGES, noisy(0.3))
    distance, before = network.distance(), network.relay.public.clone()
    network.memories[1] = old
    network.round(5, ALL_EDGES, idle)
    assert torch.equal(network.relay.public[1], before[1])  # its reply was ignored
    for step in range(6, 40):
        network.round(step, ALL_EDGES, idle)
    assert network.distance() < 0.05 * distance
    # The restart is exact only if the public copies are exact.
    missing = float(network.missing().norm() / network.total.norm())
    assert (missing < 1e-7) == (name == "consensus")


@pytest.mark.parametrize("spec", ["topk(fraction=0.3)", "randk(fraction=0.4)"])
def test_compressed_relay_equals_choco(spec: str) -> None:
    layout = layout_of(MODEL)
    codec = contractive(ModelCodec(spec), layout)
    flows = Tracking(MIXING, metropolis(CYCLE), 0.3)
    network = ConsensusNetwork(flows, MODEL, str(codec))
    choco = Choco(MIXING, codec, layout, 0.3)
    x = network.relay.public.clone()
    state = choco.init(x)
    for step in range(8):
        train = noisy(0.1)
        network.round(step, ALL_EDGES, train)
        rows = [train(i, step, network.relay.rows.cut(row)) for i, row in enumerate(x)]
        x = torch.stack([network.relay.rows.join(row) for row in rows])
        # `_RoundStreams` implements the only method of Rng that is called.
        x, state, sizes = choco.step(x, state, _RoundStreams(step))  # type: ignore[arg-type]
    network.round(8, ALL_EDGES, idle)
    assert torch.equal(network.models(), x.double() + state.rest)
    assert int(sizes[0]) > 0


class _RoundStreams:
    """The random streams that `ConsensusNetwork` uses in one round."""

    def __init__(self, step: int) -> None:
        self.number = step

    def child(self, vertex: int) -> rng.Rng:
        return rng.stream(7, self.number, vertex)


def test_bytes_are_counted_by_edge() -> None:
    network, _ = make_network("gossip")
    network.round(0, torch.tensor([0, 1, 0]), idle)  # edge 0 twice
    size = int(network.relay.edges.bytes[1]) // 2
    assert network.relay.edges.messages.tolist() == [4, 2, 0, 0]
    assert network.relay.edges.bytes.tolist() == [4 * size, 2 * size, 0, 0]
    assert 4 * 96 < size < 4 * 96 + 64
    totals = network.relay.edges.totals()
    assert totals["bytes_per_edge"] == 6 * size / 4
    assert totals["bytes_per_edge_most"] == 4 * size
    # A public copy is sent to all neighbors, also over inactive edges.
    network, _ = make_network("choco")
    network.round(0, torch.tensor([0]), idle)
    assert network.relay.edges.messages.tolist() == [2, 1, 1, 0]
