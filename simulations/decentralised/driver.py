"""Execute one decentralised run: train, mix, evaluate and write the results."""

import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch

from fl_lowrank.errors import InputError

from ..data import Dataset
from ..errors import SimulationError
from ..report.tables import format_accuracy
from ..storage.results import Round, RunFolder
from .building import ClientSamples, build_clients
from .graphs import read_graph
from .mixing import Mixer
from .settings import DecentralisedSettings


class LocalTraining:
    """Trains all clients in this process, step by step."""

    def __init__(
        self, settings: DecentralisedSettings, data: Dataset | None = None
    ) -> None:
        self.settings = settings
        topology = read_graph(settings.topology)
        self.samples = ClientSamples(settings, data)
        self.clients = build_clients(settings, topology.num_nodes, self.samples.data)
        self.mixer = Mixer(settings, topology, self.clients, self.samples.periods)
        self.num_steps = 0
        self.messages = self.bytes = torch.zeros(len(topology.edges), dtype=torch.int64)

    def step(self) -> float:
        """Train each client that is due on one batch, then mix the models.

        Returns the mean training loss, or NaN if no client was due.
        """
        step, samples = self.num_steps, self.samples
        batches = [
            (client, *samples.batch(client, step // period))
            for client, period in enumerate(samples.periods)
            if step % period == 0
        ]
        loss = float("nan")
        if batches:
            loss = self.clients.train(batches, samples.lr(step))
        sent = self.mixer.mix(step)
        self.messages = self.messages + sent.messages
        self.bytes = self.bytes + sent.bytes
        self.num_steps += 1
        return loss

    def measure(self) -> Round:
        """Evaluate each client's model, and the average of all models.

        The consensus distance is the root mean square distance of the clients'
        parameters from their average, divided by the norm of the average. Byte counts
        are cumulative, and include both directions.
        """
        clients = self.clients
        mean = clients.parameters.mean(dim=0)
        squares = [float((row - mean).square().sum()) for row in clients.parameters]
        found = [
            self.samples.evaluate(
                clients, clients.parameters[i], clients.statistics[i], share
            )
            for i, share in enumerate(self.samples.shares)
        ]
        losses, accuracies = torch.tensor(found, dtype=torch.float64).T
        middle = clients.statistics.mean(dim=0)
        edges = max(len(self.bytes), 1)
        return {
            "step": self.num_steps,
            "loss": float(losses.mean()),
            "accuracy": float(accuracies.mean()),
            "accuracy_deviation": float(accuracies.std(correction=0)),
            "accuracy_agents": accuracies.tolist(),
            "accuracy_of_mean": self.accuracy_of_mean(mean, middle),
            "consensus_distance": (sum(squares) / len(squares)) ** 0.5
            / float(mean.norm()),
            "messages": int(self.messages.sum()),
            "bytes": int(self.bytes.sum()),
            "bytes_per_edge": int(self.bytes.sum()) / edges,
            "bytes_per_edge_most": max(self.bytes.tolist(), default=0),
            "bytes_uncompressed": int(self.messages.sum()) * self.mixer.message_bytes,
        }

    def accuracy_of_mean(
        self, parameters: torch.Tensor, statistics: torch.Tensor
    ) -> float:
        """Return the test accuracy of the averaged model, given as flat rows."""
        own = torch.cat([share[:256] for share in self.samples.shares])
        return self.samples.evaluate(self.clients, parameters, statistics, own)[1]

    @property
    def total_steps(self) -> int:
        """Number of steps in the complete run."""
        total = self.settings.epochs * self.samples.steps_per_epoch
        return min(total, self.settings.max_steps or total)

    def describe(self) -> dict[str, Any]:
        """Describe the graph, the model size and the data, for partition.json."""
        mixing = self.mixer.mixing
        return {
            "num_agents": mixing.topology.num_nodes,
            "edges": mixing.topology.edges,
            "weights": mixing.weights.tolist(),
            "rho": mixing.rho,
            "algebraic_connectivity": mixing.topology.algebraic_connectivity(),
            "gamma": self.mixer.gamma,
            "gamma_rates": self.mixer.gamma_rates,
            "message_bytes": self.mixer.message_bytes,
            "parameters": self.clients.parameters.shape[1],
            "samples": [len(share) for share in self.samples.shares],
            "steps_per_epoch": self.samples.steps_per_epoch,
        }


def run(settings: DecentralisedSettings, on_round: Callable[[Round], None]) -> None:
    """Execute a run, and write its result files.

    Raises `SimulationError` if a compressor rejects a model with NaN or infinite
    values.
    """
    folder = RunFolder.named(settings.out)
    training = LocalTraining(settings)
    folder.write_start(settings, training.describe())
    total, steps_per_epoch = training.total_steps, training.samples.steps_per_epoch
    losses, start = [], time.perf_counter()
    for step in range(1, total + 1):
        try:
            losses.append(training.step())
        except InputError as error:
            raise SimulationError(
                f"{settings.out or 'run'}: diverged in step {step} ({error}); use a "
                "smaller --lr or --gamma."
            ) from error
        epoch, within = divmod(step, steps_per_epoch)
        if step == total or (within == 0 and epoch % settings.evaluate_every == 0):
            entry = {
                "round": step / steps_per_epoch,
                **training.measure(),
                "train_loss": torch.tensor(losses).nanmean().item(),
                "seconds": time.perf_counter() - start,
            }
            folder.append_round(entry)
            on_round(entry)
            losses = []


def format_evaluation(entry: Round) -> str:
    """Format an evaluation as one progress line."""
    accuracy = format_accuracy(entry["accuracy"], entry["accuracy_deviation"])
    return (
        f"epoch {entry['round']:.4g}, accuracy {accuracy}, consensus distance "
        f"{entry['consensus_distance']:.2e}, {entry['seconds']:.0f} s"
    )


def run_named(settings: DecentralisedSettings) -> str:
    """Execute a run on one core, print each evaluation, and return its folder."""
    torch.set_num_threads(1)  # batches are small; other runs use the other cores
    name = Path(settings.out).parent.name

    run(
        settings, lambda entry: print(f"{name}: {format_evaluation(entry)}", flush=True)
    )
    return settings.out
