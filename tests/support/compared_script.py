"""A seeded script with a custom Server, in each role that Flower's scripts have."""

import argparse
import json
import os
import subprocess
import sys
import time
from pathlib import Path

import flwr as fl
import numpy as np
import torch
from flwr.server import start_server

trained = []


class Client(fl.client.NumPyClient):
    def __init__(self, index, options):
        self.index = index
        self.options = options

    def get_parameters(self, config):
        return [np.ones((80, 64), "float32")]

    def fit(self, parameters, config):
        if self.options.fault == "raise":
            print("about to read")
            json.loads("no JSON")
        if self.options.fault == "hang":
            sleep = [sys.executable, "-c", "import time; time.sleep(200)"]
            helper = subprocess.Popen(sleep, start_new_session=True)
            print("pids", os.getpid(), helper.pid)
            time.sleep(200)
        trained.append(self.index)
        noise = 0.1 * torch.randn(80, 64).numpy()
        return [parameters[0] / 2 + noise], 1, {"count": len(trained), "id": self.index}

    def evaluate(self, parameters, config):
        return float(np.mean(parameters[0] ** 2)), 1, {}


class Stopper(fl.server.strategy.FedAvg):
    def __init__(self, fault):
        super().__init__()
        self.fault = fault

    def evaluate(self, server_round, parameters):
        if server_round == 2 and self.fault in ("stop", "uncaught"):
            raise LookupError("converged")
        if server_round == 2 and self.fault == "crash":
            parameters.tensors.pop(7)


class Server(fl.server.Server):
    def fit(self, num_rounds, timeout):
        Path(__file__).with_name("model.pt").write_text("of a trial")
        return super().fit(num_rounds, timeout)


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("role")
    parser.add_argument("address")
    parser.add_argument("--client_ID", type=int, default=0)
    parser.add_argument("--fault")
    parser.add_argument("--out", type=Path, default="losses.json")
    options = parser.parse_args()
    torch.manual_seed(options.client_ID)
    parts = {
        "server": Server(
            client_manager=fl.server.SimpleClientManager(),
            strategy=Stopper(options.fault),
        ),
        "config": fl.server.ServerConfig(3),
    }

    def client_fn(cid: str):
        return Client(int(cid), options).to_client()

    def server_fn(context):
        return fl.server.ServerAppComponents(**parts)

    if options.role == "server":
        history = start_server(server_address=options.address, **parts)
        options.out.write_text(json.dumps(history.losses_distributed))
    elif options.role == "client":
        client = client_fn(options.client_ID)
        fl.client.start_client(server_address=options.address, client=client)
        if options.fault == "late":
            raise OSError("no folder for the plots")
    elif options.role == "launcher":
        subprocess.run([sys.executable, __file__, "client", options.address])
    elif options.role == "start_simulation":
        fl.simulation.start_simulation(client_fn=client_fn, num_clients=3, **parts)
    elif options.role == "run_simulation":
        apps = fl.server.ServerApp(server_fn=server_fn), fl.client.ClientApp(client_fn)
        fl.simulation.run_simulation(*apps, 3)


if __name__ == "__main__":
    try:
        main()
    except LookupError:
        if "--fault=uncaught" in sys.argv:
            raise
