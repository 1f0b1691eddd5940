"""A client: ``python client.py INDEX``."""

import argparse

import flwr as fl
import torch
from task import ADDRESS, NUM_CLIENTS, build_model, get_weights, load_data, set_weights
from torch.nn.functional import cross_entropy

from fl_lowrank.clients import CompressedClient


class FlowerClient(fl.client.NumPyClient):
    """Trains on four fifths of its data, and evaluates on the rest."""

    def __init__(self, index: int) -> None:
        self.model = build_model()
        self.images, self.labels = load_data(index)
        self.num_train = len(self.labels) * 4 // 5

    def get_parameters(self, config):
        """Return the initial model; the server asks one client for it."""
        return get_weights(self.model)

    def fit(self, parameters, config):
        """Train for one epoch."""
        set_weights(self.model, parameters)
        self.model.train()
        optimizer = torch.optim.SGD(self.model.parameters(), config["learning_rate"])
        for batch in torch.randperm(self.num_train).split(32):
            optimizer.zero_grad()
            cross_entropy(self.model(self.images[batch]), self.labels[batch]).backward()
            optimizer.step()
        return get_weights(self.model), self.num_train, {}

    @torch.no_grad()
    def evaluate(self, parameters, config):
        """Return the loss and the accuracy of the global model."""
        set_weights(self.model, parameters)
        self.model.eval()
        labels = self.labels[self.num_train :]
        logits = self.model(self.images[self.num_train :])
        accuracy = (logits.argmax(1) == labels).float().mean().item()
        return cross_entropy(logits, labels).item(), len(labels), {"accuracy": accuracy}


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description="Start a client.")
    parser.add_argument(
        "index",
        type=int,
        nargs="?",
        default=0,
        choices=range(NUM_CLIENTS),
        help="its share of the data",
    )
    parser.add_argument("--address", default=ADDRESS, help="of the server")
    arguments = parser.parse_args()

    client = FlowerClient(arguments.index)
    client = CompressedClient(client)  # fl-lowrank
    fl.client.start_client(server_address=arguments.address, client=client)
