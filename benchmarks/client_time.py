"""The fraction of a client's CPU time spent on compression, including AdamW's moments.

``python -m benchmarks.client_time`` runs the ``compressed`` setting of the
``shakespeare`` experiment (a transformer with 0.42 million parameters, 20 steps per
round) with the given uplink, in this process and on one thread. Training time is the
time of the app's train function. The rest of the ClientApp's time belongs to the mod:
decoding and compressing the model and the moments, and error feedback. One warm-up
round is not measured, because PyTorch loads much of its code on first use.

The exit code is 1 if the target is missed.
"""

import argparse
import sys
import tempfile
import time
from collections.abc import Sequence
from dataclasses import dataclass, replace

import torch
from flwr.app import Context, Message
from flwr.clientapp import ClientApp
from rich.console import Console

from fl_lowrank.clients import CompressionMod
from fl_lowrank.errors import quiet
from fl_lowrank.flower.internals import ClientAppCallable
from fl_lowrank.tools.testing import LoopbackGrid
from simulations import client_app, server_app
from simulations.experiments import SHAKESPEARE
from simulations.messages.connecting import report_partition

#: Maximum fraction of a client's time that compression may take.
TARGET = 0.15


@dataclass
class ClientTime:
    """The clients' CPU seconds over all rounds: in total, and for training alone."""

    total: float = 0.0
    training: float = 0.0

    @property
    def share(self) -> float:
        """The fraction of the time that is not training."""
        return 1 - self.training / self.total


def measure(num_rounds: int, uplink: str) -> ClientTime:
    """Train with four clients per round, and measure their CPU time."""
    found = ClientTime()

    def time_training(
        message: Message, context: Context, call_next: ClientAppCallable
    ) -> Message:
        begin = time.process_time()
        reply = call_next(message, context)
        found.training += time.process_time() - begin
        return reply

    app = ClientApp(mods=[CompressionMod(), time_training])
    app.train()(client_app.train)
    app.query()(report_partition)

    def answer(message: Message, context: Context) -> Message:
        begin = time.process_time()
        reply = app(message, context)
        if message.metadata.message_type == "train":  # skip the partition query
            found.total += time.process_time() - begin
        return reply

    with tempfile.TemporaryDirectory() as folder:
        config = {"num-rounds": num_rounds, "evaluate-every": num_rounds, "out": folder}
        runs = SHAKESPEARE.runs(config, None)
        (run,) = (run for run in runs if run.setting == "compressed")
        settings = replace(run.settings, uplink=uplink)
        grid = LoopbackGrid(
            answer, run.num_clients, run_config=settings.to_run_config()
        )
        server_app.run_federated(grid, settings)
    return found


def main(arguments: Sequence[str] | None = None) -> int:
    """Print the fraction, and return the exit code."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.client_time",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument(
        "--rounds",
        type=int,
        default=10,
        help="number of rounds, each with four clients",
    )
    parser.add_argument(
        "--uplink",
        default="waterfill(ratio=0.01)",
        help="spec string of the uplink compressor (default: %(default)s)",
    )
    options = parser.parse_args(arguments)
    torch.set_num_threads(1)
    with quiet():
        measure(1, options.uplink)
        found = measure(options.rounds, options.uplink)
    milliseconds = 250 * (found.total - found.training) / options.rounds
    Console().print(
        f"compression takes {found.share:.1%} of a client's CPU time, "
        f"{milliseconds:.0f} ms per round (target: at most {TARGET:.0%})"
    )
    return int(found.share > TARGET)


if __name__ == "__main__":
    sys.exit(main())
