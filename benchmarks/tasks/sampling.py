"""The clients of paired runs; `benchmarks.fleet` adds this file to earlier commits."""

from collections.abc import Iterable
from typing import Any

from flwr.app import Message
from flwr.serverapp.strategy import FedAvg

from ..federation import Federation


def pair_sampling(strategy: FedAvg, federation: Federation) -> None:
    """Let a strategy train the same clients with and without compression."""
    configure_all = strategy.configure_train

    def configure_train(round_: int, *arguments: Any) -> Iterable[Message]:
        messages = configure_all(round_, *arguments)
        ordered = sorted(messages, key=lambda message: message.metadata.dst_node_id)
        return [ordered[client] for client in federation.sample_clients(round_)]

    vars(strategy)["configure_train"] = configure_train
