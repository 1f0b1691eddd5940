"""Legacy apps as programs, whose servers write what they have seen to a JSON file.

Run one with ``python -m tests.support.legacy_programs FUNCTION ARGUMENTS``.
"""

import json
import sys
import time
from contextlib import suppress
from pathlib import Path

import flwr as fl
from flwr.app import Context
from flwr.clientapp import ClientApp
from flwr.common import parameters_to_ndarrays
from flwr.server import ServerAppComponents, ServerConfig
from flwr.server.strategy import FedAvg
from flwr.serverapp import ServerApp

from fl_lowrank.clients import CompressedClient, CompressionMod
from fl_lowrank.strategies import Compressed
from tests.support.legacy_runs import Quadratic, options

ROUND_TIMEOUT = 20.0


class Reporting(FedAvg):
    """Writes the model and the numbers of results after each round."""

    def __init__(self, path: str, num_clients: int) -> None:
        config = {"on_fit_config_fn": lambda r: {"round": r}}
        super().__init__(**options(num_clients, initial_parameters=None, **config))
        self.path, self.counts = Path(path), []

    def aggregate_fit(self, server_round, results, failures):
        parameters, metrics = super().aggregate_fit(server_round, results, failures)
        self.counts.append([len(results), len(failures)])
        report = {
            "model": [x.tolist() for x in parameters_to_ndarrays(parameters)],
            "counts": self.counts,
            "proxies": sorted({type(proxy).__name__ for proxy, _ in results}),
            "clients": sorted(self.ledger_of().clients),
            "rounds": self.ledger_of().rounds(),
        }
        self.path.write_text(json.dumps(report))
        return parameters, metrics


def reporting(path: str, num_clients: int) -> Compressed:
    strategy = Compressed(Reporting(path, num_clients))
    strategy.ledger_of = lambda: strategy.ledger
    return strategy


def serve(address: str, path: str, num_rounds: str, timeout: str) -> None:
    config = ServerConfig(int(num_rounds), float(timeout) or None)
    strategy = reporting(path, 3)
    fl.server.start_server(server_address=address, config=config, strategy=strategy)


def join(address: str, index: str) -> None:
    """Connect in one of the three ways that Flower offers."""
    client = CompressedClient(Quadratic(int(index)))

    def client_fn(context: Context):
        return CompressedClient(Quadratic(2))

    if index == "0":
        fl.client.start_client(server_address=address, client=client)
    elif index == "1":
        fl.client.start_numpy_client(server_address=address, client=client)
    else:
        fl.client.start_client(server_address=address, client_fn=client_fn)


class Faulty(Quadratic):
    """Client 1 raises in round 2, and client 2 exceeds the timeout in round 3."""

    def fit(self, parameters, config):
        if (self.index, config["round"]) == (1, 2):
            raise RuntimeError("out of memory")
        if (self.index, config["round"]) == (2, 3):
            time.sleep(ROUND_TIMEOUT + 2.0)
        return super().fit(parameters, config)


def join_and_reconnect(address: str, index: str) -> None:
    client = CompressedClient(Faulty(int(index)))
    with suppress(Exception):
        return fl.client.start_client(server_address=address, client=client)
    return fl.client.start_client(server_address=address, client=client)


def plain_client_fn(context: Context):
    return Quadratic(int(context.node_config["partition-id"])).to_client()


def simulate(path: str, num_rounds: str) -> None:
    def client_fn(cid):
        return CompressedClient(Quadratic(int(cid)))

    fl.simulation.start_simulation(
        client_fn=client_fn,
        num_clients=3,
        config=ServerConfig(int(num_rounds)),
        strategy=reporting(path, 3),
        client_resources={"num_cpus": 1},
        ray_init_args={"num_cpus": 2, "include_dashboard": False},
    )


def server_fn(context: Context) -> ServerAppComponents:
    config = context.run_config
    return ServerAppComponents(
        strategy=reporting(str(config["path"]), int(config["num-clients"])),
        config=ServerConfig(int(config["num-rounds"])),
    )


def client_fn(context: Context):
    return CompressedClient(plain_client_fn(context))


#: The components for ``flwr run``.
server_app = ServerApp(server_fn=server_fn)
wrapping_app = ClientApp(client_fn)
modded_app = ClientApp(plain_client_fn, mods=[CompressionMod()])

if __name__ == "__main__":
    globals()[sys.argv[1]](*sys.argv[2:])
