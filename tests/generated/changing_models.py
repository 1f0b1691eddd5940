"""Federations whose models change their layouts and differ between clients.

Each client must receive its own model closely, at a fraction of its size, and the error
of the downlink must not reach the replies that the server sees. A lost message costs
only its own exchange, and a restart without state at most one.
"""

from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np
from flwr.app import ConfigRecord, Message, RecordDict
from flwr.clientapp import ClientApp
from flwr.common import (
    EvaluateIns,
    FitIns,
    ndarrays_to_parameters,
    parameters_to_ndarrays,
    serde,
)
from flwr.server.strategy import FedAvg as LegacyFedAvg
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.strategies import Compressed, CompressedGrid
from fl_lowrank.tools.testing import LoopbackGrid
from fl_lowrank.tools.testing.faults import LOST, Fault, Faults
from tests.releases.app import LegacyProxy, Model, from_record, parse_message, to_record
from tests.releases.changing_client import answer, name_arrays, train_array
from tests.support import legacy_runs as legacy

NUM_CLIENTS = 4
FRONT_ENDS = "Compressed", "CompressedGrid", "legacy"
_SETTINGS = {"uplink": "identity()", "downlink": True}
_LOSSES = {"lost request": Fault(request=LOST), "lost reply": Fault(reply=LOST)}


class Round(NamedTuple):
    """Models that clients evaluate and then train; the first ones are only trained.

    Attributes
    ----------
    change, own : str
        How the layout changes, and which arrays differ between clients.
    absent : sequence of int
        The clients that get no model.
    mishaps : sequence of tuple
        The kind, the client, and the purpose of the exchange or "both".
    """

    change: str = "none"
    own: str = "none"
    absent: Sequence[int] = ()
    mishaps: Sequence[tuple[str, int, str]] = ()


def _change_layout(arrays, change, rng):
    new = rng.normal(size=(rng.integers(60, 90), 80)).astype(np.float32)
    return {
        "reverse": arrays[::-1],
        "drop": arrays[1:] if len(arrays) > 2 else arrays,
        "add": [*arrays, new],
        "reshape": [*arrays[:-1], new],
    }.get(change, arrays)


def _select_model(arrays, own, client) -> Model:
    factor = np.float32(1.1 + client / 10)
    arrays = {
        "head": [*arrays[:-1], factor * arrays[-1]],
        "all": [factor * x for x in arrays],
        "first": [x if client else factor * x for x in arrays],
        "submodel": [x[: len(x) - 2 * client] for x in arrays],
    }.get(own, arrays)
    return name_arrays([np.arange(5) + client * (own != "none"), *arrays])


def _create_models(rounds: Sequence[Round]) -> Iterator[dict[int, Model]]:
    """Yield the model of each client that is present, for each round."""
    rng = np.random.default_rng(0)
    arrays = [rng.normal(size=(rows, 80)).astype(np.float32) for rows in (100, 70, 60)]
    for change, own, absent, _ in rounds:
        arrays = [(x + train_array(x)) / 2 for x in _change_layout(arrays, change, rng)]
        present = (client for client in range(NUM_CLIENTS) if client not in absent)
        yield {client: _select_model(arrays, own, client) for client in present}


class _Federation(Faults):
    """Delivers the messages of each exchange, and checks what has arrived."""

    def __init__(self, rounds, folder):
        self.rounds, self.folder = rounds, folder
        self.schedule = list(_create_models(rounds))
        self.mishaps, self.models, self.received = {}, {}, {}
        self.restarts, self.may_reject = Counter(), set()
        self.num_checked = self.num_bytes = 0

    def begin(self, index: int, purpose: str) -> dict[int, Model]:
        """Begin an exchange, and return its models."""
        self.index, self.purpose, self.received = index, purpose, {}
        if index == len(self.rounds):
            self.models = {}
            return {}
        self.models, mishaps = self.schedule[index], self.rounds[index].mishaps
        self.mishaps = {c: kind for kind, c, p in mishaps if p in (purpose, "both")}
        restarted = [c for c, kind in self.mishaps.items() if kind == "restart"]
        self.restarts.update(restarted)
        self.may_reject.update(restarted)
        return self.models

    def at(self, exchange, node, attempt):
        mishap = self.mishaps.get(node) if exchange > 1 else None  # 1 registers
        return _LOSSES.get(mishap, Fault())

    def deliver(self, client: int, method: str, data: bytes) -> bytes:
        mishap = self.mishaps.get(client) if method in ("fit", "evaluate") else None
        if mishap == "lost request":
            raise ConnectionError(mishap)
        folder = self.folder / f"{client}-{self.restarts[client]}"
        reply, received = answer(folder, client, method, data)
        if received is not None:
            self.received[client] = received
        if mishap == "lost reply":
            raise ConnectionError(mishap)
        return reply

    def check(self, replies: dict[int, Model]) -> None:
        """Check an exchange, given the arrays of its successful replies."""
        if not self.models:
            return
        reached = {c for c in self.models if self.mishaps.get(c) not in _LOSSES}
        rejected = reached - replies.keys()
        assert rejected <= self.may_reject, (self.index, self.purpose, rejected)
        self.may_reject -= rejected
        assert replies.keys() <= self.received.keys()
        for client, found in self.received.items():
            model = self.models[client]
            assert list(found) == list(model)
            assert np.array_equal(found["a0"], model["a0"])
            for name, x in model.items():
                assert np.sum((found[name] - x) ** 2) < 0.02 * np.sum(x**2)
        for client, found in replies.items() if self.purpose == "train" else ():
            for name, x in self.models[client].items():
                np.testing.assert_allclose(found[name], train_array(x), atol=1e-5)
        self._check_size()
        self.num_checked += 1

    def _check_size(self) -> None:
        rows = (r for r in self.wrapper.ledger.arrays() if r["direction"] == "down")
        # Arrays that are appended to a legacy list are exact by design.
        total = sum(row["bytes"] for row in rows if row["reason"] != "appended")
        size, self.num_bytes = total - self.num_bytes, total
        _, own, absent, mishaps = self.rounds[self.index]
        # While clients are absent, a delta may be repeated instead of being stored.
        is_stored = not absent or own in ("all", "submodel")
        is_repeat = self.purpose == "train" and self.index > 0 and is_stored
        troubled, limit = {client for _, client, _ in mishaps}, 0.0
        for client, model in self.models.items():
            share = 0.05 if is_repeat and client not in troubled else 0.45
            share += client in self.restarts  # it gets an exact reference
            limit += share * sum(x.nbytes for x in model.values())
        assert size < limit, (self.index, self.purpose, size, limit)


class _Strategy(FedAvg):
    def __init__(self, federation, nodes):
        super().__init__()
        self.federation, self.nodes = federation, nodes

    def _configure(self, server_round, index, purpose):
        config = ConfigRecord({"server-round": server_round})
        return [
            Message(
                RecordDict({"arrays": to_record(model), "config": config}),
                self.nodes[client],
                purpose,
            )
            for client, model in self.federation.begin(index, purpose).items()
        ]

    def configure_train(self, server_round, arrays, config, grid):
        return self._configure(server_round, server_round - 1, "train")

    def configure_evaluate(self, server_round, arrays, config, grid):
        return self._configure(server_round, server_round, "evaluate")

    def aggregate_evaluate(self, server_round, replies):
        found = {}
        for reply in filter(Message.has_content, replies):
            client = self.nodes.index(reply.metadata.src_node_id)
            found[client] = from_record(reply.content.get("arrays", {}))
        self.federation.check(found)

    def aggregate_train(self, server_round, replies):
        self.aggregate_evaluate(server_round, replies)
        return to_record(self.federation.models[0]), None


def _to_parameters(model: Model):
    return ndarrays_to_parameters(list(model.values()))


class _LegacyStrategy(LegacyFedAvg):
    def __init__(self, federation):
        super().__init__(initial_parameters=_to_parameters(federation.schedule[0][0]))
        self.federation = federation

    def _configure(self, manager, index, purpose, instruction):
        return [
            (manager.all()[f"client-{client}"], instruction(_to_parameters(model), {}))
            for client, model in self.federation.begin(index, purpose).items()
        ]

    def configure_fit(self, server_round, parameters, client_manager):
        return self._configure(client_manager, server_round - 1, "train", FitIns)

    def configure_evaluate(self, server_round, parameters, client_manager):
        return self._configure(client_manager, server_round, "evaluate", EvaluateIns)

    def aggregate_fit(self, server_round, results, failures):
        arrays = {p.index: parameters_to_ndarrays(r.parameters) for p, r in results}
        self.federation.check({c: name_arrays(x) for c, x in arrays.items()})
        return _to_parameters(self.federation.models[0]), {}

    def aggregate_evaluate(self, server_round, results, failures):
        self.federation.check({proxy.index: {} for proxy, _ in results})
        return None, {}


def _run_message_api(federation: _Federation, front_end: str) -> None:
    def relay(message, context, call_next):
        data = serde.message_to_proto(message).SerializeToString()
        client = context.node_config["partition-id"]
        return parse_message(federation.deliver(client, "message", data))

    app = ClientApp(mods=[relay])
    for register in app.train, app.evaluate:
        register()(lambda message, context: None)  # Flower calls mods only for these
    grid = LoopbackGrid(app, NUM_CLIENTS, faults=federation, raise_errors=True)
    strategy = _Strategy(federation, grid.node_ids)
    if front_end == "Compressed":
        strategy = federation.wrapper = Compressed(strategy, seed=0, **_SETTINGS)
    else:
        grid = federation.wrapper = CompressedGrid(grid, **_SETTINGS)
    strategy.start(grid, to_record(federation.schedule[0][0]), len(federation.rounds))


def check_federation(front_end: str, rounds: Sequence[Round], folder: Path) -> None:
    """Run and check a federation."""
    federation = _Federation(rounds, folder)
    if front_end == "legacy":
        federation.wrapper = Compressed(
            _LegacyStrategy(federation), seed=0, **_SETTINGS
        )
        proxies = [LegacyProxy(i, federation.deliver) for i in range(NUM_CLIENTS)]
        legacy.train(federation.wrapper, proxies, len(rounds))
    else:
        _run_message_api(federation, front_end)
    assert federation.num_checked == 2 * len(rounds) - 1
