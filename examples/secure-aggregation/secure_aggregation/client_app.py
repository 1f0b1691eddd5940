"""The ClientApp. `CompressionMod()` before Flower's mod is the only change."""

from flwr.app import Context
from flwr.client import Client, NumPyClient
from flwr.client.mod import secaggplus_mod
from flwr.clientapp import ClientApp

from fl_lowrank.clients import CompressionMod

from .task import NUM_TEST, build_model, get_weights, load_samples, train


class FlowerClient(NumPyClient):
    """Trains on its share of the digits."""

    def __init__(self, context: Context) -> None:
        config = context.node_config
        first = NUM_TEST + config["partition-id"]
        self.samples = load_samples(slice(first, None, config["num-partitions"]))
        self.lr = context.run_config["lr"]

    def fit(self, parameters, config):
        """Train the global model."""
        model = build_model(parameters)
        images, labels = self.samples
        train(model, images, labels, self.lr)
        return get_weights(model), len(labels), {}


def client_fn(context: Context) -> Client:
    """Build the client of a node."""
    return FlowerClient(context).to_client()


app = ClientApp(client_fn, mods=[CompressionMod(), secaggplus_mod])
