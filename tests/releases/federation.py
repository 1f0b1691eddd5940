"""Servers for the clients of ``changing_client.py``, with this release or with 0.22."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from flwr.app import Context, Message
from flwr.clientapp import ClientApp
from flwr.common import ndarrays_to_parameters, parameters_to_ndarrays, serde
from flwr.server import Server, SimpleClientManager
from flwr.server import strategy as legacy
from flwr.serverapp.strategy import DifferentialPrivacyServerSideFixedClipping, FedAvg

from fl_lowrank.strategies import Compressed
from fl_lowrank.tools.testing import LoopbackGrid
from fl_lowrank.tools.testing.transport import become_server
from tests.releases.app import (
    Deliver,
    LegacyProxy,
    Model,
    from_record,
    parse_message,
    to_record,
)
from tests.releases.changing_client import answer, name_arrays

NUM_SITES = 4
#: So little noise and so wide a norm that a DP wrapper hardly changes the model.
NOISE_MULTIPLIER, CLIPPING_NORM = 1e-6, 100.0


class Exchange(NamedTuple):
    """A message to a site, its reply, and the model that the app got, if called."""

    site: int
    request: bytes
    reply: bytes
    received: Model | None


def draw_model() -> Model:
    """Return a body of 120,000 weights, and a head."""
    rng = np.random.default_rng(0)
    return name_arrays([rng.normal(size=s).astype("f4") for s in [(300, 400), (400,)]])


def exchange(folder: Path, site: int, method: str, data: bytes) -> Exchange:
    """Let a site whose state is in `folder` answer a message."""
    become_server(1)  # sets the task identity, which Flower needs for replies
    return Exchange(site, data, *answer(folder, site, method, data))


def run_message_server(
    deliver: Deliver,
    settings: Mapping[str, Any],
    num_rounds: int,
    is_private: bool = False,
    fraction: float = 1.0,
) -> Model:
    """Train with the Message API, and return the final model."""

    def relay(message: Message, context: Context, call_next: object) -> Message:
        data = serde.message_to_proto(message).SerializeToString()
        site = int(context.node_config["partition-id"])
        return parse_message(deliver(site, "message", data))

    app = ClientApp(mods=[relay])
    for register in (app.train, app.evaluate):
        register()(lambda message, context: None)  # Flower calls mods only for these
    inner = FedAvg(fraction_train=fraction, fraction_evaluate=fraction)
    if is_private:
        inner = DifferentialPrivacyServerSideFixedClipping(
            inner, NOISE_MULTIPLIER, CLIPPING_NORM, NUM_SITES
        )
    strategy = Compressed(inner, seed=0, **settings)
    grid = LoopbackGrid(app, NUM_SITES)
    return from_record(strategy.start(grid, to_record(draw_model()), num_rounds).arrays)


def run_legacy_server(
    deliver: Deliver,
    settings: Mapping[str, Any],
    num_rounds: int,
    is_private: bool = False,
) -> Model:
    """Train with the legacy API, and return the final model."""
    inner = legacy.FedAvg(
        initial_parameters=ndarrays_to_parameters(list(draw_model().values())),
        fit_metrics_aggregation_fn=lambda _: {},
        evaluate_metrics_aggregation_fn=lambda _: {},
    )
    if is_private:
        inner = legacy.DifferentialPrivacyServerSideFixedClipping(
            inner, NOISE_MULTIPLIER, CLIPPING_NORM, NUM_SITES
        )
    manager = SimpleClientManager()
    for site in range(NUM_SITES):
        manager.register(LegacyProxy(site, deliver))
    strategy = Compressed(inner, seed=0, **settings)
    server = Server(client_manager=manager, strategy=strategy)
    server.set_max_workers(1)
    server.fit(num_rounds, timeout=None)
    return name_arrays(parameters_to_ndarrays(server.parameters))
