"""An app that returns the first copy of a frozen array does not move the server's."""

from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch
from flwr.app import Array, ArrayRecord, Message
from flwr.client import NumPyClient
from flwr.common import ndarrays_to_parameters
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.clients import CompressedClient, ContextHome, FileHome
from fl_lowrank.downlink.message import Broadcast, StoredDelta
from fl_lowrank.downlink.reference_model import ZERO_MODEL, fingerprint
from fl_lowrank.model.codec import ModelCodec, layout_of
from fl_lowrank.rng import Rng
from fl_lowrank.sampling import sample_entries
from fl_lowrank.strategies import Compressed
from fl_lowrank.tools.testing import LoopbackGrid
from fl_lowrank.wire.manifest import Manifest
from fl_lowrank.wire.requests import EVALUATE, TRAIN
from tests.support import legacy_runs as legacy
from tests.support.downlink_client import NO_EXACT, DownlinkClient
from tests.support.mod_requests import FID, reply_in
from tests.support.small_runs import app_of

FROZEN, NOISE = np.random.default_rng(0).standard_normal((2, 512, 32), np.float32)
FIRST = FROZEN + 0.02 * NOISE
LAYOUT = layout_of({"w": torch.from_numpy(FROZEN)})


class KeepingClient(DownlinkClient):
    """A client whose app returns one array, whatever it receives."""

    def __init__(self, returned: np.ndarray = FIRST) -> None:
        super().__init__()
        self.returned = returned

    def app(self, message: Message, context: object) -> Message:
        reply = super().app(message, context)
        reply.content["arrays"] = ArrayRecord({"w": Array(self.returned)})
        return reply

    def send_from_zeros(self, x: np.ndarray, purpose: int = TRAIN) -> Message:
        model = {"w": torch.from_numpy(x)}
        delta, _ = ModelCodec("*: identity()").encode(model, {}, Rng(0))
        sent = Broadcast(
            fingerprint(model),
            x.nbytes,
            links=(StoredDelta(ZERO_MODEL, delta),),
            exact=NO_EXACT,
            manifest=Manifest(new=LAYOUT),
        )
        return self.send(sent.pack(), purpose=purpose)

    def train(self, x: np.ndarray) -> np.ndarray:
        """Return the change that the client reports for a model."""
        reply = reply_in(self.send_from_zeros(x))
        return ModelCodec.decode(reply.lossy, LAYOUT)["w"].numpy() / 20


@pytest.mark.parametrize("purpose", [TRAIN, EVALUATE])
@pytest.mark.parametrize(
    "returned", [pytest.param(FIRST, id="first"), FIRST.astype(np.float64, order="F")]
)
def test_first_copy_is_unchanged_after_later_messages_from_zeros(
    purpose: int, returned: np.ndarray, tmp_path: Path
) -> None:
    client = KeepingClient(returned)
    client.mod.memory = FileHome(tmp_path, durable=False)
    client.send_from_zeros(FIRST, purpose)
    for later in (FROZEN, FROZEN - 0.02 * NOISE, FROZEN):
        assert not client.train(later).any()
    evaluated = reply_in(client.send_from_zeros(FROZEN, EVALUATE))
    assert evaluated.manifest.unchanged == {"w"}


def test_a_change_outside_the_sample_is_sent() -> None:
    trained = FIRST.copy()
    trained[0, 1] += 0.5
    assert np.array_equal(sample_entries(trained), sample_entries(FIRST))
    change = KeepingClient(trained).train(FIRST)
    np.testing.assert_allclose(change, trained - FIRST, atol=1e-6)


def test_first_copy_is_an_update_once_the_servers_array_has_moved() -> None:
    client = KeepingClient()
    client.send_from_zeros(FIRST, EVALUATE)
    change = client.train(FIRST - 0.1 * NOISE)
    np.testing.assert_allclose(change, 0.1 * NOISE, atol=1e-6)


def test_a_reference_without_checksums_opens() -> None:
    client = KeepingClient()
    client.send_from_zeros(FROZEN, EVALUATE)
    with ContextHome().open(client.context, FID, "reference") as slot:
        slot.save(replace(slot.memory, first_copies=b""))
    same = Broadcast(slot.memory.base, FROZEN.nbytes, exact=NO_EXACT)
    assert reply_in(client.send(same.pack())).lossy
    assert np.array_equal(client.given[-1], FROZEN)


class FineTuner(NumPyClient):
    """Trains a head, and returns the first or the last copy of the backbone."""

    def __init__(self, seed: int, copy: int) -> None:
        self.rng = np.random.default_rng(seed)
        self.copy = copy
        self.backbones: list[np.ndarray] = []

    def fit(self, parameters, config):
        backbone, head = parameters
        self.backbones.append(backbone)
        step = 0.01 * self.rng.standard_normal(head.shape, np.float32)
        return [self.backbones[self.copy], head + step], 1, {}


def run_message_api(clients, model):
    def step(arrays, partition):
        trained, *_ = clients[partition].fit(arrays.values(), {})
        return dict(zip(arrays, trained, strict=True))

    strategy = Compressed(FedAvg(fraction_evaluate=0.0), seed=0)
    grid = LoopbackGrid(app_of(step), len(clients), raise_errors=True)
    result = strategy.start(grid, ArrayRecord(model), num_rounds=4)
    return result.arrays.to_numpy_ndarrays(), strategy.ledger


def run_legacy_api(clients, model):
    inner = legacy.fedavg(
        num_clients=len(clients),
        initial_parameters=ndarrays_to_parameters(model),
        fraction_evaluate=0.0,
    )
    strategy = Compressed(inner, seed=0)
    wrapped = [CompressedClient(client, name=i) for i, client in enumerate(clients)]
    arrays, _ = legacy.train(strategy, legacy.proxies_of(wrapped))
    return arrays, strategy.ledger


@pytest.mark.parametrize("run", [run_message_api, run_legacy_api])
def test_refinement_neither_moves_the_backbone_nor_costs_uplink_bytes(run) -> None:
    costs = []
    for copy in (0, -1):
        clients = [FineTuner(seed, copy) for seed in range(2)]
        (backbone, head), ledger = run(clients, [FROZEN, NOISE[:64]])
        first, *_, last = clients[0].backbones
        assert backbone.tobytes() == FROZEN.tobytes()
        assert not np.array_equal(first, last)
        assert not np.array_equal(head, NOISE[:64])
        costs.append(ledger.arrays())
    assert costs[0] == costs[1]
    assert "recomputed" not in str(costs)
