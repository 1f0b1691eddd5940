"""RAM and CPU time of federated training of a large model, plain and compressed.

``python -m benchmarks.whole_model`` trains all parameters of GPT-2 on two clients, with
plain Flower and with the default compression. ``--model 125`` selects a synthetic model
of about 125 million parameters, whose training takes as little RAM as is possible.

Each server runs in its own process, and each client message in a new one, as on a
SuperNode. Messages pass through a file, so the transport holds no copies. RAM is a
process's peak above its size after the imports, in multiples of the model. Client time
excludes training. The error is the squared distance of the global model to that of
plain Flower, relative to the latter's squared distance to the initial model.

``--threads`` instead compares the wall time of the codec with one and more threads.
"""

import argparse
import multiprocessing
import os
import pickle
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ProcessPoolExecutor
from concurrent.futures.process import BrokenProcessPool
from dataclasses import dataclass, field
from logging import ERROR
from pathlib import Path
from typing import Any

import numpy as np
import psutil
import torch
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg, FedMedian
from rich.console import Console
from rich.table import Table

from benchmarks.tasks.large_models import Pretrained, Synthetic, parse_model
from benchmarks.tools.peak_memory import measure_peak_bytes
from fl_lowrank import ModelCodec
from fl_lowrank.clients import CompressionMod
from fl_lowrank.defaults import AUTO, DEFAULT_UPLINK
from fl_lowrank.errors import quiet
from fl_lowrank.flower.conversions import record_to_tensors, views_of
from fl_lowrank.model.codec import layout_of
from fl_lowrank.parsing.scheduled import parse_scheduled
from fl_lowrank.rng import Rng
from fl_lowrank.runtime.files import STATE_FOLDER_VARIABLE
from fl_lowrank.runtime.system import user_temp_folder
from fl_lowrank.sampling import Entries, sample_entries
from fl_lowrank.strategies import Compressed
from fl_lowrank.tools.testing import LoopbackGrid
from fl_lowrank.tools.testing.transport import set_metadata

MODES = ("plain", "compressed")
STRATEGIES = {"fedavg": FedAvg, "fedmedian": FedMedian}
_SAMPLED = 100  # the error is measured on one in this many parameters


@dataclass(frozen=True)
class Setup:
    """What is measured; the fields are the command's options."""

    model: Synthetic | Pretrained
    mode: str = "compressed"
    clients: int = 2
    rounds: int = 3
    strategy: str = "fedavg"
    uplink: str = AUTO
    initial_arrays: bool = False
    max_gigabytes: float = 16.0


@dataclass
class Round:
    """The figures of one round; those of the clients are the largest of any client."""

    server_seconds: float = 0.0
    server_bytes: int = 0
    client_seconds: float = 0.0
    client_bytes: int = 0
    bytes_up: float = 0.0
    bytes_down: float = 0.0
    #: Sampled parameters of the global model, minus their initial values.
    moved: Entries = field(default_factory=lambda: np.empty(0))


def _in_new_process[T](function: Callable[..., T], *arguments: object) -> T:
    """Call a function in a process that has only imported the library."""
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(
        [f"fl_lowrank.{x}" for x in ("clients.serving", "strategies", "tools.testing")]
    )
    with ProcessPoolExecutor(1, context) as pool:
        return pool.submit(function, *arguments).result()


def _dump(path: Path, value: object) -> None:
    with path.open("wb") as file:
        pickler = pickle.Pickler(file)
        pickler.fast = True  # a memo would keep all arrays alive
        pickler.dump(value)


def _load(path: Path) -> Any:
    with path.open("rb") as file:
        return pickle.load(file)


def _serve_client(setup: Setup, path: Path) -> tuple[float, int]:
    """Answer the message in a file; return the mods' CPU time and the peak RAM."""
    torch.set_num_threads(1)
    base, training = psutil.Process().memory_info().rss, [0.0]
    initial = (lambda _: setup.model.initial_arrays()) if setup.initial_arrays else None
    mods = [] if setup.mode == "plain" else [CompressionMod(initial_arrays=initial)]
    app = ClientApp(mods=[*mods])

    @app.train()
    def train(message: Message, context: Context) -> Message:
        begin, content = time.process_time(), message.content
        round_ = int(content["config"]["server-round"])
        client = int(context.node_config["partition-id"])
        arrays = setup.model.train(content["arrays"], round_, client)
        training[0] = time.process_time() - begin
        records = {"arrays": arrays, "metrics": MetricRecord({"num-examples": 1})}
        return Message(RecordDict(records), reply_to=message)

    message, context = _load(path)
    begin = time.process_time()
    reply = app(message, context)
    figures = time.process_time() - begin - training[0], measure_peak_bytes() - base
    _dump(path, (reply, context.state))
    return figures


class _FileGrid(LoopbackGrid):
    """Hands each message to a new process, through a file."""

    def __init__(self, setup: Setup, folder: Path) -> None:
        super().__init__(ClientApp(), setup.clients)
        self._setup, self._path = setup, folder / "message"
        self._replies = dict[str, Message]()
        self.figures = list[tuple[float, int]]()

    def push_messages(self, messages: Iterable[Message]) -> list[str]:
        ids = []
        for message in messages:
            ids.append(str(len(self.figures)))
            set_metadata(message, message_id=ids[-1])
            context = self.contexts[message.metadata.dst_node_id]
            _dump(self._path, (message, context))
            self.figures.append(_in_new_process(_serve_client, self._setup, self._path))
            self._replies[ids[-1]], context.state = _load(self._path)
        return ids

    def pull_messages(
        self, message_ids: Iterable[str] | None = None, **_: object
    ) -> list[Message]:
        ids = list(self._replies if message_ids is None else message_ids)
        return [self._replies.pop(i) for i in ids if i in self._replies]

    def send_and_receive(
        self, messages: Iterable[Message], *, timeout: float | None = None
    ) -> list[Message]:
        del timeout
        return self.pull_messages(self.push_messages(messages))


def _run_server(setup: Setup, folder: Path) -> tuple[int, list[Round]]:
    """Train, and return the size of the model and the figures of each round."""
    import resource  # Windows lacks it, but can still time the threads

    torch.set_num_threads(1)
    os.environ[STATE_FOLDER_VARIABLE] = str(folder / "state")
    most = int(setup.max_gigabytes * 1e9)
    resource.setrlimit(resource.RLIMIT_DATA, (most, most))  # clients inherit it
    _in_new_process(int)  # start the clients' parent while this process is small
    base, grid = psutil.Process().memory_info().rss, _FileGrid(setup, folder)
    path = folder / "initial"
    _in_new_process(_save_initial_arrays, setup, path)  # loading takes RAM of its own
    initial, rounds, last = _load(path), list[Round](), [0.0]
    path.unlink()

    def sample(arrays: ArrayRecord) -> Entries:
        views = views_of(arrays).values()
        return np.concatenate([sample_entries(x, x.size // _SAMPLED) for x in views])

    def observe(round_: int, arrays: ArrayRecord) -> None:
        if round_:
            server = time.process_time() - last[0], measure_peak_bytes() - base
            seconds, sizes = zip(*grid.figures[-setup.clients :], strict=True)
            moved = sample(arrays) - sample(initial)
            rounds.append(Round(*server, max(seconds), max(sizes), size, size, moved))
        last[0] = time.process_time()

    size = sum(x.nbytes for x in views_of(initial).values())
    with quiet(ERROR):
        strategy = STRATEGIES[setup.strategy](
            fraction_evaluate=0.0,
            min_train_nodes=setup.clients,
            min_available_nodes=setup.clients,
        )
        if setup.mode == "compressed":
            strategy = Compressed(strategy, setup.uplink, seed=0)
        strategy.start(grid, initial, num_rounds=setup.rounds, evaluate_fn=observe)
    if isinstance(strategy, Compressed):
        for found, row in zip(rounds, strategy.ledger.rounds(), strict=True):
            found.bytes_up = row["bytes_up"] / setup.clients
            found.bytes_down = row["bytes_down"] / setup.clients
    return size, rounds


def _save_initial_arrays(setup: Setup, path: Path) -> None:
    _dump(path, setup.model.initial_arrays())


def measure(setup: Setup) -> tuple[int, list[Round]]:
    """Return the size of the model and the figures of each round of one run."""
    parent = user_temp_folder("fl-lowrank").parent  # on a disk, not in RAM
    with tempfile.TemporaryDirectory(dir=parent) as folder:
        spawn = multiprocessing.get_context("spawn")
        with ProcessPoolExecutor(1, spawn) as pool:
            return pool.submit(_run_server, setup, Path(folder)).result()


def measure_threads(model: Synthetic | Pretrained, uplink: str, threads: int) -> Table:
    """Time the encoding and decoding of one update with one and with more threads."""
    uplink = DEFAULT_UPLINK if uplink == AUTO else uplink
    initial = model.initial_arrays()
    update = record_to_tensors(model.train(initial, 1, 0))
    for name, x in views_of(initial).items():
        update[name] -= torch.tensor(x)
    codec, seconds = ModelCodec(parse_scheduled(uplink).at(1)), dict[int, list[float]]()
    _, state = codec.encode(update, {}, Rng(0))
    for count in 2 * (1, threads):  # the better of two turns counts
        torch.set_num_threads(count)
        begin = time.perf_counter()
        data, _ = codec.encode(update, state, Rng(0))
        middle = time.perf_counter()
        ModelCodec.decode(data, layout_of(update))
        found = [middle - begin, time.perf_counter() - middle]
        seconds[count] = list(map(min, seconds.get(count, found), found, strict=True))
    table = Table("Wall time", "1 thread (s)", f"{threads} threads (s)", "Ratio")
    rows = zip(("encoding", "decoding"), seconds[1], seconds[threads], strict=True)
    for what, one, more in rows:
        table.add_row(what, f"{one:.2f}", f"{more:.2f}", f"{more / one:.2f}")
    return table


def _parse_options(arguments: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.whole_model",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add(
        "--model",
        type=parse_model,
        default="openai-community/gpt2",
        help="Hugging Face model, or millions of parameters (default: %(default)s)",
    )
    add("--modes", nargs="+", choices=MODES, default=MODES, help="what to run")
    add("--clients", type=int, default=Setup.clients, help="number of clients")
    add("--rounds", type=int, default=Setup.rounds, help="number of rounds")
    add("--strategy", choices=STRATEGIES, default=Setup.strategy, help="aggregation")
    add("--uplink", default=Setup.uplink, help="spec string of the uplink compressor")
    add("--initial-arrays", action="store_true", help="clients have the initial model")
    add(
        "--max-gigabytes",
        type=float,
        default=Setup.max_gigabytes,
        help="memory limit of each process (default: %(default)s)",
    )
    add("--threads", type=int, help="only time the codec, with this many threads")
    return parser.parse_args(arguments)


def main(arguments: Sequence[str] | None = None) -> int:
    """Print a table; return 1 if a run exceeds the memory limit."""
    options = vars(_parse_options(arguments))
    console = Console(width=None if sys.stdout.isatty() else 110)
    if threads := options.pop("threads"):
        console.print(measure_threads(options["model"], options["uplink"], threads))
        return 0
    table = Table(
        *("Mode", "Round", "Server\nRAM", "Client\nRAM", "Server\nCPU (s)"),
        *("Client\nCPU (s)", "Uplink\n(MB)", "Downlink\n(MB)", "Error"),
    )
    plain, code = list[Round](), 0
    for mode in sorted(options.pop("modes"), key=MODES.index):
        try:
            size, rounds = measure(Setup(mode=mode, **options))
        except (MemoryError, BrokenProcessPool, RuntimeError, OSError) as error:
            console.print(f"{mode}: failed with {error!r}", markup=False)
            code = 1
            continue
        table.title = f"Model of {size / 1e6:.0f} MB, {options['clients']} clients"
        for i, found in enumerate(rounds):
            error = ""
            if plain:
                distance = np.square(found.moved - plain[i].moved).sum()
                error = f"{distance / np.square(plain[i].moved).sum():.3f}"
            table.add_row(
                *(mode, str(i + 1)),
                *(f"{x / size:.2f}" for x in (found.server_bytes, found.client_bytes)),
                *(f"{x:.1f}" for x in (found.server_seconds, found.client_seconds)),
                *(f"{x / 1e6:.1f}" for x in (found.bytes_up, found.bytes_down)),
                error,
            )
        plain = rounds if mode == "plain" else []
    console.print(table)
    return code


if __name__ == "__main__":
    sys.exit(main())
