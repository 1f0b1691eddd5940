"""The wall time of a large model's rounds, with a real SuperLink and SuperNode.

``python -m benchmarks.large_rounds`` deploys both on this machine, and fine-tunes
DistilGPT2 on one client. Server and client then take turns, so that they hardly compete
for two cores. The machine must otherwise be idle. The text is Tiny Shakespeare, from
the folder that ``FL_LOWRANK_DATA`` names.
"""

import argparse
import json
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path

from rich.console import Console
from rich.table import Table

from benchmarks.tools.process_monitor import ProcessMonitor, find_processes
from simulations.data.plays import read_shakespeare
from tests.deployment.counting_proxy import LOOPBACK, Link
from tests.deployment.federation import Federation, bundle_app

#: The round-trip time of a link with limited bandwidth.
TRIP_SECONDS = 0.04
#: What the client imports besides PyTorch, Flower and fl-lowrank.
_MODULES = (
    "torch._dynamo",
    "transformers.models.auto.modeling_auto",
    "transformers.models.auto.tokenization_auto",
    "transformers.models.gpt2.modeling_gpt2",
)
_APP = Path(__file__).parent / "apps" / "large_rounds_app.py"


@dataclass(frozen=True)
class Setup:
    """What is measured; the fields are the command's options."""

    compressed: bool = True
    mbit: float | None = None
    database: bool = False
    model: str = "distilbert/distilgpt2"
    rounds: int = 4


@dataclass(frozen=True)
class Round:
    """The figures of one round.

    Attributes
    ----------
    seconds : float
        Wall time. That of the first round includes the client's registration.
    up, down : int
        Bytes on the client's socket.
    superlink_seconds : float
        CPU time of the SuperLink, without the ServerApp.
    superlink_bytes : int
        Peak RAM of the SuperLink.
    loss : float
        The training loss of the client's last step.
    """

    seconds: float
    up: int
    down: int
    superlink_seconds: float
    superlink_bytes: int
    loss: float


def _download_model(name: str) -> None:
    """Fill the cache, so that no round waits for a download."""
    from huggingface_hub import snapshot_download

    snapshot_download(name, allow_patterns=["*.json", "*.txt", "model.safetensors"])


def _create_federation(setup: Setup, folder: Path) -> Federation:
    options = ["--insecure"]
    if setup.database:
        options += ["--database", str(folder / "state.db")]
    link = LOOPBACK
    if setup.mbit is not None:
        link = Link(TRIP_SECONDS, setup.mbit, setup.mbit)
    return Federation(folder, 1, link_options=options, network=link, preload=_MODULES)


def measure(setup: Setup, folder: Path, text: str) -> list[Round]:
    """Deploy the app in an empty folder, train on a text, and measure each round."""
    if not Path(setup.model).is_dir():
        _download_model(setup.model)
    text_path = folder / "text.txt"
    text_path.write_text(text, "utf-8")
    config = {
        "model": setup.model,
        "compressed": setup.compressed,
        "rounds": setup.rounds,
        "text": str(text_path),
    }
    app = bundle_app(folder / "app", _APP, config, with_library=False)
    with _create_federation(setup, folder) as federation:
        federation.start_nodes()
        processes = find_processes(federation.link.mark, "flower-superlink")
        with ProcessMonitor(processes) as superlink:
            federation.start_run(app, config)
            status = federation.wait_for_end()
    if status != "finished:completed":
        raise RuntimeError(federation.read_log())
    found = json.loads((folder / "run").read_text("utf-8"))
    if len(found["losses"]) != setup.rounds:  # a failed round would look fast
        raise RuntimeError(federation.read_log())
    rounds = []
    for (begin, end), loss in zip(
        pairwise(found["times"]), found["losses"], strict=True
    ):
        requests = [
            r for r in federation.nodes[0].relay.requests if begin <= r.begin < end
        ]
        rounds.append(
            Round(
                seconds=end - begin,
                up=sum(request.up for request in requests),
                down=sum(request.down for request in requests),
                superlink_seconds=superlink.count_cpu_seconds(begin, end),
                superlink_bytes=superlink.find_peak_bytes(begin, end),
                loss=loss,
            )
        )
    return rounds


def _parse_setup(arguments: Sequence[str] | None) -> Setup:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.large_rounds",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("--plain", dest="compressed", action="store_false", help="run plain Flower")
    add("--mbit", type=float, help="bandwidth of each direction (default: no limit)")
    add("--database", action="store_true", help="keep the SuperLink's state in SQLite")
    add(
        "--model",
        default=Setup.model,
        help="Hugging Face model or its folder (default: %(default)s)",
    )
    add("--rounds", type=int, default=Setup.rounds, help="number of rounds")
    return Setup(**vars(parser.parse_args(arguments)))


def main(arguments: Sequence[str] | None = None) -> int:
    """Print one row for each round."""
    setup = _parse_setup(arguments)
    with tempfile.TemporaryDirectory() as folder:
        rounds = measure(setup, Path(folder), read_shakespeare())
    table = Table(
        *("Round", "Seconds", "Uplink\n(MB)", "Downlink\n(MB)"),
        *("SuperLink\nCPU (s)", "SuperLink\nRAM (MB)", "Training\nloss"),
    )
    for number, found in enumerate(rounds, 1):
        table.add_row(
            str(number),
            f"{found.seconds:.1f}",
            f"{found.up / 1e6:.1f}",
            f"{found.down / 1e6:.1f}",
            f"{found.superlink_seconds:.1f}",
            f"{found.superlink_bytes / 1e6:.0f}",
            f"{found.loss:.4f}",
        )
    Console().print(table)
    return 0


if __name__ == "__main__":
    sys.exit(main())
