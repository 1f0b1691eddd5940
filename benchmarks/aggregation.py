"""CPU time and RAM of a server that averages 100 replies, dense or compressed.

``python -m benchmarks.aggregation`` generates 100 updates of the network with 1,474,550
parameters. It averages them uncompressed with Flower's ``FedAvg``, and compressed as
`Compressed` does. Reading (entropy decoding and validation) and adding are timed
separately, and also interleaved per reply as on a real server. Interleaving is slower,
because each phase evicts the other's data from the CPU cache. Times are CPU times on
one thread, the best of several repetitions. ``--copies`` makes the model larger.

Peak RAM is measured in a separate process, on top of the RAM that holds the replies, in
multiples of the float32 model. It is reported up to the point where Flower's strategy
receives the mean, and for the complete round. The exit code is 1 if a target is missed.
"""

import argparse
import gc
import multiprocessing
import sys
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

import torch
from flwr.app import Array, ArrayRecord, Message, MetricRecord, RecordDict
from flwr.serverapp.strategy import FedAvg
from rich.console import Console
from rich.table import Table

import fl_lowrank as fll
from benchmarks.apps.cnn_client import cnn_arrays
from benchmarks.speed import time_round_robin
from benchmarks.tools.peak_memory import measure_peak_bytes
from fl_lowrank import feedback as feedbacks
from fl_lowrank.errors import CompressionError, quiet
from fl_lowrank.feedback_state.server import REQUEST_TEMPLATE, ServerFeedbackState
from fl_lowrank.flower.sent_model import SentModel
from fl_lowrank.model.codec import ModelCodec, layout_of
from fl_lowrank.model.compressed_sum import ParsedUpdate, UpdateSum
from fl_lowrank.model.reading import split_update
from fl_lowrank.strategies import Compressed
from fl_lowrank.strategies.aggregation.round import Round
from fl_lowrank.strategies.incoming.matching import PendingRequest
from fl_lowrank.strategies.running.run import Run
from fl_lowrank.tools.testing.transport import become_server
from fl_lowrank.wire.payloads import Layout, num_bytes
from fl_lowrank.wire.requests import STYPE, Reply

NUM_CLIENTS = 100
#: Minimum speed-up over dense averaging: of reading and adding, and of adding alone.
TARGETS: dict[str, tuple[float, float] | None] = {
    "topk(fraction=0.01)": (3.0, 10.0),
    "topk(fraction=0.01) >> natural()": None,
    "powersgd(rank=4)": None,
    "sketch(fraction=0.01, capacity=0.3)": None,
    "sparse_dithering(nu=0.1)": None,
}
#: Targets of methods that are measured only if ``--methods`` names them.
MORE_TARGETS: dict[str, tuple[float, float] | None] = {"ecsq(nmse=0.1)": (1.0, 1.0)}
MAX_MODELS = 3.0
#: Number of distinct messages; the others are copies, which take the same time.
_NUM_DIFFERENT = 10
_PARTS = ("read", "add", "both")


@dataclass(frozen=True)
class Row:
    """The results of one compressor; times are CPU milliseconds for all replies."""

    text: str
    read_ms: float
    add_ms: float
    both_ms: float
    dense_ms: float
    peak_models: float
    peak_with_flower: float

    @property
    def ratios(self) -> tuple[float, float]:
        """Speed-up of reading and adding together, and of adding alone."""
        return self.dense_ms / self.both_ms, self.dense_ms / self.add_ms

    @property
    def missed(self) -> bool:
        """Whether a target is missed."""
        targets = (TARGETS | MORE_TARGETS).get(self.text)
        if targets is None:
            return False
        too_slow = any(
            r < target for r, target in zip(self.ratios, targets, strict=True)
        )
        return too_slow or self.peak_models > MAX_MODELS


def update(seed: int, layout: Layout) -> dict[str, torch.Tensor]:
    """Generate a random update of the network."""
    generator = torch.Generator().manual_seed(seed)
    return {
        name: torch.randn(t.shape, generator=generator) for name, t in layout.items()
    }


def create_layout(copies: int) -> Layout:
    """Return the layout of a model that holds the network's arrays several times."""
    layout = layout_of(cnn_arrays().to_torch_state_dict())
    return {f"{i}.{name}": t for i in range(copies) for name, t in layout.items()}


def replies(text: str, layout: Layout) -> list[bytes]:
    """Compress the clients' updates."""
    codec = ModelCodec(text)
    different = [
        codec.encode(update(i, layout), {}, fll.rng.stream(1, i))[0]
        for i in range(_NUM_DIFFERENT)
    ]
    return different * (NUM_CLIENTS // _NUM_DIFFERENT)


def message_of(client: int, arrays: ArrayRecord) -> Message:
    """Return a client's reply."""
    metrics = MetricRecord({"num-examples": 100})
    content = RecordDict({"arrays": arrays, "metrics": metrics})
    request = Message(RecordDict(), dst_node_id=client + 1, message_type="train")
    return Message(content, reply_to=request)


def dense_replies(layout: Layout) -> list[Message]:
    """Return the clients' models as uncompressed Flower messages."""
    return [
        message_of(i, ArrayRecord(update(i % _NUM_DIFFERENT, layout)))
        for i in range(NUM_CLIENTS)
    ]


def read(data: Sequence[bytes], layout: Layout) -> list[ParsedUpdate]:
    """Decode and check the bytes of the updates."""
    parsed = UpdateSum(layout).parse_updates(split_update(x, layout) for x in data)
    return list(map(_raise_if_error, parsed))


def _raise_if_error(found: ParsedUpdate | CompressionError) -> ParsedUpdate:
    if isinstance(found, CompressionError):
        raise found
    return found


def add(sums: UpdateSum, messages: Iterable[ParsedUpdate]) -> None:
    """Add updates that have been read."""
    for i, message in enumerate(messages):
        sums.add_update(str(i), message)
    dict(sums.finalize()[0])  # a large model is summed on access


def read_and_add(data: Sequence[bytes], layout: Layout) -> None:
    """Read and add one reply after the other, as a server does in each round."""
    sums = UpdateSum(layout)
    parsed = sums.parse_updates(split_update(x, layout) for x in data)
    add(sums, map(_raise_if_error, parsed))


class PeakRecordingFedAvg(FedAvg):
    """FedAvg that records the peak RAM, in bytes, before it aggregates."""

    peak = 0

    def aggregate_train(
        self, server_round: int, replies: Iterable[Message]
    ) -> tuple[ArrayRecord | None, MetricRecord | None]:
        """See `FedAvg`."""
        self.peak = measure_peak_bytes()
        return super().aggregate_train(server_round, replies)


def server_round(text: str, layout: Layout, inner: FedAvg) -> Callable[[], object]:
    """Return a function that aggregates a round's replies as `Compressed` does."""
    feedback_state = ServerFeedbackState(feedbacks.named("ef"))
    arrays = ArrayRecord(update(0, layout))
    sent = SentModel({"arrays": arrays})
    matched, template = [], replace(REQUEST_TEMPLATE, codec=text)
    for i, lossy in enumerate(replies(text, layout)):
        request = feedback_state.open_request(str(i), template)
        exact, _ = ModelCodec("identity()").encode({}, {}, fll.rng.stream(0))
        packed = Reply.to(request, update_id=i + 1, lossy=lossy, exact=exact).pack()
        array = Array("uint8", (len(packed),), STYPE, packed)
        message = message_of(i, ArrayRecord({"fl-lowrank": array}))
        matched.append((PendingRequest(str(i), 1, "train", sent, request), message))
    run_state = Run(Compressed(inner, text)._run_settings, inner).state
    run_state.feedback_state = feedback_state
    round_ = Round(run_state, 1, inner)

    def run() -> object:
        accepted, _, feedback_state = round_.accept_and_stage(matched)
        assert len(accepted) == NUM_CLIENTS
        return round_.aggregate_mean(accepted, feedback_state, [])

    return run


def peak_models(text: str, layout: Layout) -> tuple[float, float]:
    """Run one round on the server; return two RAM peaks, on top of the replies.

    Both are in multiples of the model size: the peak until Flower's strategy receives
    the mean, and the peak of the complete round.
    """
    torch.set_num_threads(1)
    become_server(1)
    inner = PeakRecordingFedAvg()
    run = server_round(text, layout, inner)
    gc.collect()
    Path("/proc/self/clear_refs").write_text("5")  # resets the peak
    before = measure_peak_bytes()
    run()
    after = measure_peak_bytes()
    model_bytes = num_bytes(layout)
    return (inner.peak - before) / model_bytes, (after - before) / model_bytes


def measure(texts: Sequence[str], turns: int, copies: int = 1) -> list[Row]:
    """Time the compressors, and measure each one's RAM in a separate process."""
    become_server(1)
    layout = create_layout(copies)
    dense = dense_replies(layout)
    actions: dict[str, Callable[[], object]] = {
        "dense": lambda: FedAvg().aggregate_train(1, dense)
    }
    for text in texts:
        data, sums = replies(text, layout), UpdateSum(layout)
        messages = read(data, layout)
        actions[f"read {text}"] = partial(read, data, layout)
        actions[f"add {text}"] = partial(add, sums, messages)
        actions[f"both {text}"] = partial(read_and_add, data, layout)
    best = time_round_robin(actions, turns)
    context = multiprocessing.get_context("spawn")
    with context.Pool(1, maxtasksperchild=1) as pool:
        peaks = pool.map(partial(peak_models, layout=layout), texts, chunksize=1)
    return [
        Row(text, *(best[f"{a} {text}"] for a in _PARTS), best["dense"], *peak)
        for text, peak in zip(texts, peaks, strict=True)
    ]


def show(rows: Sequence[Row], console: Console) -> None:
    """Print rows as a table."""
    table = Table(
        title=f"FedAvg on {NUM_CLIENTS} dense replies: {rows[0].dense_ms:.0f} ms"
    )
    table.add_column("Compressor")
    for column in (
        "Read\n(ms)",
        "Add\n(ms)",
        "Both\n(ms)",
        "Speed-up,\nboth",
        "Speed-up,\nadd only",
        "Peak RAM\n(models)",
        "Peak RAM\nwith FedAvg",
    ):
        table.add_column(column, justify="right")
    for row in rows:
        total, adding = row.ratios
        mark = "[red]" if row.missed else ""
        table.add_row(
            f"{mark}{row.text}",
            f"{row.read_ms:.0f}",
            f"{row.add_ms:.0f}",
            f"{row.both_ms:.0f}",
            f"{total:.1f}",
            f"{adding:.1f}",
            f"{row.peak_models:.2f}",
            f"{row.peak_with_flower:.2f}",
        )
    console.print(table)


def main(arguments: Sequence[str] | None = None) -> int:
    """Print the table, and return the exit code."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.aggregation",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument(
        "--methods",
        nargs="+",
        default=list(TARGETS),
        help="spec strings of the compressors to measure",
    )
    parser.add_argument(
        "--turns",
        type=int,
        default=5,
        help="number of repetitions; the fastest one is reported",
    )
    parser.add_argument(
        "--copies",
        type=int,
        default=1,
        help="number of times that the model holds the network's arrays, of 5.9 MB",
    )
    options = parser.parse_args(arguments)
    torch.set_num_threads(1)
    console = Console(width=None if sys.stdout.isatty() else 100)
    with quiet():
        rows = measure(options.methods, options.turns, options.copies)
    show(rows, console)
    missed = [row.text for row in rows if row.missed]
    if missed:
        console.print(f"missed its target: {', '.join(missed)}", style="red")
    return int(bool(missed))


if __name__ == "__main__":
    sys.exit(main())
