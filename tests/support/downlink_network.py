"""A downlink with its clients, without Flower's messages."""

import torch
from torch import Tensor

from fl_lowrank.defaults import DEFAULT_DOWNLINK
from fl_lowrank.downlink.client import apply_broadcast
from fl_lowrank.downlink.message import Broadcast
from fl_lowrank.downlink.precision import Requirements
from fl_lowrank.downlink.server import Downlink
from fl_lowrank.flower.conversions import record_of_views, record_to_tensors
from fl_lowrank.flower.model import Model
from fl_lowrank.flower.serialization import pack, unpack
from fl_lowrank.parsing.scheduled import parse_scheduled
from fl_lowrank.strategies.checkpoint.references import ReferenceFolder
from fl_lowrank.strategies.messaging.packing import build_messages
from fl_lowrank.wire.requests import REQUEST_KEY, TRAIN, Request

#: The root mean square of a round's update.
UPDATE = 0.01


def normal(*shape: int, seed: int = 0) -> Tensor:
    return torch.randn(*shape, generator=torch.Generator().manual_seed(seed))


def train_model(number: int, seed: int = 0) -> dict[str, Tensor]:
    """Return a model after so many rounds, each of which adds the same update."""
    update = UPDATE * normal(80, 1, seed=seed + 1) * normal(1, 60, seed=seed + 2)
    return {"w": normal(80, 60, seed=seed) + number * update}


def to_model(tensors: dict[str, Tensor]) -> Model:
    return Model({"": record_of_views({n: x.numpy() for n, x in tensors.items()})})


def measure_nmse(found: Tensor, true: Tensor) -> float:
    return float(torch.dist(found, true) / true.norm()) ** 2


class Network:
    """Delivers models, and checks that the server knows what each client holds."""

    def __init__(self, spec=DEFAULT_DOWNLINK, num_nodes=1, *, replays=True, **required):
        self.server = Downlink(
            Requirements(parse_scheduled(spec), **required), (), 0, replays=replays
        )
        self.num_nodes = num_nodes
        self.states = {}
        self.messages = {}  # the last one of each client
        self.costs = {}
        self._count = 0

    def send(self, model, number, clients="a", *, trains=True, lose=""):
        """Return what each client decodes; ``lose`` is "request" or "reply"."""
        server = self.server
        server.begin(number, clients, trains=trains)
        own = dict.fromkeys(clients, ())
        sender, routes = server.send(to_model(model), own, self.num_nodes)
        found = {}
        built = build_messages(sender, routes)
        server.finish(sender)
        for client, sent in built.items():
            whole = dict(sent.record)
            self.messages[client] = Broadcast.unpack(whole.pop(REQUEST_KEY).data)
            self.costs[client] = {cost.name: cost for cost in sent.costs}
            if lose != "request":
                found[client] = self._apply(client, record_to_tensors(whole))
            if not lose:
                server.record_reply(client)
        return found

    def _apply(self, client, whole):
        self._count += 1
        request = Request(TRAIN, bytes(16), 0, (0, self._count), 0, 0, 1.0, 0.0)
        state, found = apply_broadcast(
            self.states.get(client), request, self.messages[client], dict(whole), {}
        )
        self.states[client] = state
        store = self.server.store
        known = store.read(store.references[self.server.clients[client].sent])
        assert all(torch.equal(x, state.tensors[name]) for name, x in known.items())
        return found

    def get(self, model, number, client="a", **options):
        return self.send(model, number, [client], **options)[client]

    def count_bytes(self, client="a") -> int:
        return sum(cost.size_bytes for cost in self.costs[client].values())

    def restart(self, path, damage=lambda folder: None) -> None:
        folder = ReferenceFolder(path)
        state = unpack(b"".join(pack(folder.save(self.server))))
        folder.write_files(lambda: True)
        damage(folder.path)
        self.server = Downlink(
            self.server.requirements, (), 0, replays=self.server.replays
        )
        folder.load(self.server, state)
