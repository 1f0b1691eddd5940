"""Time and RAM of federated full fine-tuning of a large pretrained model.

``python -m benchmarks.whole_model`` trains GPT-2 (124 million parameters) on two
clients that already have the model, with uplink and downlink compression. Each message
is handled in a new process, as on a SuperNode, so the RAM is that of one client. Each
round has one training step on one sentence, because the benchmark measures the
communication.
"""

from __future__ import annotations

import argparse
import resource
import sys
import time
from collections.abc import Sequence
from logging import ERROR

import torch
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg
from rich.console import Console
from rich.table import Table

from clients import CompressionMod
from fl_lowrank.errors import quiet
from fl_lowrank.flower.internals import ClientAppCallable
from fl_lowrank.testing import LoopbackGrid
from strategies import Compressed

TEXT = "To be, or not to be: that is the question."
_NUM_CLIENTS = 2


def load(name: str) -> torch.nn.Module:
    """Load a language model."""
    from transformers import AutoModelForCausalLM

    torch.set_num_threads(1)
    model: torch.nn.Module = AutoModelForCausalLM.from_pretrained(name)
    return model


def initial_arrays(context: Context) -> ArrayRecord:
    """Return the model's parameters; tied parameters appear once."""
    model = load(str(context.run_config["model"]))
    return ArrayRecord({n: p.detach() for n, p in model.named_parameters()})


def measured(
    message: Message, context: Context, call_next: ClientAppCallable
) -> Message:
    """Add the client process's CPU time and peak RAM to the reply's metrics."""
    reply = call_next(message, context)
    for metrics in reply.content.metric_records.values():
        metrics["seconds"] = time.process_time()
        metrics["gigabytes"] = gigabytes()
    return reply


def gigabytes() -> float:
    """Return this process's peak RAM in GB."""
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024 / 1e9


app = ClientApp(mods=[measured, CompressionMod(initial_arrays=initial_arrays)])


@app.train()
def train(message: Message, context: Context) -> Message:
    """Take one optimizer step."""
    from transformers import AutoTokenizer

    begin = time.process_time()
    name = str(context.run_config["model"])
    model = load(name)
    model.load_state_dict(message.content["arrays"].to_torch_state_dict(), strict=False)
    tokens = AutoTokenizer.from_pretrained(name)(TEXT, return_tensors="pt")
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-5)
    model(**tokens, labels=tokens["input_ids"]).loss.backward()
    optimizer.step()
    arrays = ArrayRecord({n: p.detach() for n, p in model.named_parameters()})
    metrics = {
        "num-examples": 1,
        "seconds-training": time.process_time() - begin,
        "gigabytes-training": gigabytes(),
    }
    content = {"arrays": arrays, "metrics": MetricRecord(metrics)}
    return Message(RecordDict(content), reply_to=message)


def main(arguments: Sequence[str] | None = None) -> int:
    """Print a table."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.whole_model",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument(
        "--model",
        default="openai-community/gpt2",
        help="Hugging Face model (default: %(default)s)",
    )
    parser.add_argument(
        "--uplink",
        default="waterfill(ratio=0.01)",
        help="spec string of the uplink compressor (default: %(default)s)",
    )
    parser.add_argument("--rounds", type=int, default=2, help="number of rounds")
    options = parser.parse_args(arguments)
    grid = LoopbackGrid(
        app, _NUM_CLIENTS, run_config={"model": options.model}, new_process=True
    )
    first = initial_arrays(next(iter(grid.contexts.values())))
    strategy = Compressed(FedAvg(fraction_evaluate=0.0), options.uplink, downlink=True)
    before, begin = gigabytes(), time.process_time()
    with quiet(ERROR):
        result = strategy.start(grid, first, num_rounds=options.rounds)
    seconds = (time.process_time() - begin) / options.rounds
    table = Table(
        *("Round", "Uplink\n(MB)", "Downlink\n(MB)", "CPU time\n(s)"),
        *("Of which\ntraining", "Peak RAM\n(GB)", "Peak after\ntraining"),
        title="Per client",
    )
    for round_, row in enumerate(strategy.ledger.rounds(), 1):
        found = result.train_metrics_clientapp[round_]
        table.add_row(
            str(round_),
            *(
                f"{row[f'bytes_{way}'] / 1e6 / _NUM_CLIENTS:.2f}"
                for way in ("up", "down")
            ),
            f"{found['seconds']:.0f}",
            f"{found['seconds-training']:.0f}",
            f"{found['gigabytes']:.1f}",
            f"{found['gigabytes-training']:.1f}",
        )
    console = Console(width=None if sys.stdout.isatty() else 100)
    console.print(table)
    console.print(
        f"server: {seconds:.0f} s per round, peak RAM {gigabytes():.1f} GB, of which "
        f"{before:.1f} GB before the first round"
    )
    return 0


if __name__ == "__main__":
    sys.exit(main())
