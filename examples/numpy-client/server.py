"""The server: ``python server.py``."""

import argparse

import flwr as fl
from flwr.common import Metrics
from task import ADDRESS, NUM_CLIENTS

from fl_lowrank.strategies import Compressed


def average_accuracy(results: list[tuple[int, Metrics]]) -> Metrics:
    """Average the clients' accuracies, weighted by their numbers of examples."""
    correct = sum(count * metrics["accuracy"] for count, metrics in results)
    return {"accuracy": correct / sum(count for count, _ in results)}


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description="Start the server.")
    parser.add_argument("--rounds", type=int, default=10, help="number of rounds")
    parser.add_argument("--address", default=ADDRESS, help="to listen on")
    arguments = parser.parse_args()

    strategy = fl.server.strategy.FedAvg(
        min_available_clients=NUM_CLIENTS,
        on_fit_config_fn=lambda server_round: {"learning_rate": 0.05},
        evaluate_metrics_aggregation_fn=average_accuracy,
    )
    strategy = Compressed(strategy)  # fl-lowrank
    history = fl.server.start_server(
        server_address=arguments.address,
        config=fl.server.ServerConfig(num_rounds=arguments.rounds),
        strategy=strategy,
    )
    print(f"Accuracy: {history.metrics_distributed['accuracy'][-1][1]:.3f}")
    print(strategy.ledger.summary())
