"""A program that runs plain and compressed strategies on Flower's Ray engine.

All strategies share one simulation, so that Ray starts once. For each strategy, the
program writes to a JSON file how far the compressed model is from the plain one, and
how far the plain model is from the initial one.
"""

import json
import sys
from collections.abc import Callable

from flwr.app import ConfigRecord, Context
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAdam, FedAvg, Result, Strategy
from flwr.simulation import run_simulation

from fl_lowrank.strategies import Compressed
from tests.support.batchnorm import batchnorm_app, batchnorm_arrays, trained
from tests.support.small_runs import distance

NUM_NODES = 3
NUM_ROUNDS = 10

#: Flower's strategies count the nodes before they wait for them. On a busy machine some
#: nodes connect late, and would miss the first round without these minimums.
ALL_TRAIN = {
    "min_train_nodes": NUM_NODES,
    "min_available_nodes": NUM_NODES,
    "fraction_evaluate": 0.0,
}
STRATEGIES: dict[str, Callable[[], Strategy]] = {
    "FedAvg": lambda: FedAvg(**ALL_TRAIN),
    "FedAdam": lambda: FedAdam(**ALL_TRAIN, eta=0.01),
}

server_app = ServerApp()


@server_app.main()
def main(grid: Grid, context: Context) -> None:
    del context

    def run(strategy: Strategy) -> Result:
        config = ConfigRecord({"lr": 0.1})
        return strategy.start(grid, batchnorm_arrays(), NUM_ROUNDS, train_config=config)

    measured = {}
    for name, make in STRATEGIES.items():
        plain = run(make())
        wrapped = Compressed(make(), uplink="identity()", seed=0)
        compressed = run(wrapped)
        measured[name] = {
            "deviation": distance(trained(plain), trained(compressed)),
            "moved": distance(batchnorm_arrays(), plain.arrays),
            "num_rounds": len(compressed.train_metrics_clientapp),
            "num_replies": sum(r["num_replies"] for r in wrapped.ledger.rounds()),
        }
    with open(sys.argv[1], "w") as file:
        json.dump(measured, file)


if __name__ == "__main__":
    run_simulation(
        server_app=server_app,
        client_app=batchnorm_app(),
        num_supernodes=NUM_NODES,
        backend_config={"client_resources": {"num_cpus": 1, "num_gpus": 0.0}},
    )
