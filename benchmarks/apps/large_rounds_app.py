"""The Flower app that `benchmarks.large_rounds` deploys.

Its client fine-tunes all weights of a language model, with two AdamW steps per round.
Only a compressed run imports fl-lowrank, so that the import counts as its cost.
"""

import json
import time
from collections.abc import Callable
from pathlib import Path

import torch
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg, Strategy
from transformers import AutoModelForCausalLM, AutoTokenizer

_CHARACTERS_PER_ROUND = 3000
_BATCHES_SHAPE = 2, 4, 64  # steps, sequences and tokens


def compress_if_configured(
    message: Message, context: Context, call_next: Callable[[Message, Context], Message]
) -> Message:
    """Act as `CompressionMod` in a compressed run."""
    if not context.run_config["compressed"]:
        return call_next(message, context)
    from fl_lowrank.clients import CompressionMod

    return CompressionMod()(message, context, call_next)


server = ServerApp()
client = ClientApp(mods=[compress_if_configured])


def _load_model(context: Context) -> torch.nn.Module:
    name = context.run_config["model"]
    return AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32)


def _collect_weights(model: torch.nn.Module) -> ArrayRecord:
    """Return the model's parameters; tied parameters appear once."""
    return ArrayRecord({name: x.detach() for name, x in model.named_parameters()})


def _load_batches(context: Context, round_: int) -> torch.Tensor:
    """Return the tokens of a passage that no earlier round has seen."""
    text = Path(str(context.run_config["text"])).read_text("utf-8")
    passage = text[round_ * _CHARACTERS_PER_ROUND :][:_CHARACTERS_PER_ROUND]
    tokenizer = AutoTokenizer.from_pretrained(context.run_config["model"])
    tokens = torch.tensor(tokenizer(passage, verbose=False).input_ids)
    return tokens[: torch.Size(_BATCHES_SHAPE).numel()].view(_BATCHES_SHAPE)


@client.train()
def train(message: Message, context: Context) -> Message:
    """Train the received weights, and report the loss of the last step."""
    model = _load_model(context)
    model.load_state_dict(message.content["arrays"].to_torch_state_dict(), strict=False)
    optimizer = torch.optim.AdamW(model.parameters(), 5e-5)
    for batch in _load_batches(context, message.content["config"]["server-round"]):
        optimizer.zero_grad()
        loss = model(batch, labels=batch).loss
        loss.backward()
        optimizer.step()
    metrics = MetricRecord({"num-examples": 1, "loss": loss.item()})
    content = RecordDict({"arrays": _collect_weights(model), "metrics": metrics})
    return Message(content, reply_to=message)


@server.main()
def main(grid: Grid, context: Context) -> None:
    """Train, and write the rounds' losses and the times between them to a file."""
    config = context.run_config
    strategy: Strategy = FedAvg(
        fraction_evaluate=0.0, min_train_nodes=1, min_available_nodes=1
    )
    if config["compressed"]:
        from fl_lowrank.strategies import Compressed

        strategy = Compressed(strategy, seed=0)
    initial = _collect_weights(_load_model(context))
    times = [time.monotonic()]

    def note_end(round_: int, arrays: ArrayRecord) -> None:
        del arrays
        if round_ > 0:
            times.append(time.monotonic())

    result = strategy.start(grid, initial, config["rounds"], evaluate_fn=note_end)
    losses = [metrics["loss"] for metrics in result.train_metrics_clientapp.values()]
    found = json.dumps({"times": times, "losses": losses})
    Path(str(config["out"])).write_text(found, "utf-8")
