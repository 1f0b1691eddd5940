"""A short run with state files and a checkpoint, for a process with fewer modules."""

import hashlib
import json
from pathlib import Path
from unittest.mock import patch

import torch
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.clients import CompressionMod, FileHome
from fl_lowrank.codecs import python_ans
from fl_lowrank.rng import stream
from fl_lowrank.strategies import Compressed
from fl_lowrank.tools.testing import LoopbackGrid

SHAPE = (100, 80)


def train(message: Message, context: Context) -> Message:
    """Move the model halfway to the client's own optimum."""
    weight = message.content["arrays"].to_torch_state_dict()["weight"]
    optimum = stream(context.node_config["partition-id"]).normal(*SHAPE)
    content = {
        "arrays": ArrayRecord({"weight": (weight + optimum) / 2}),
        "metrics": MetricRecord({"num-examples": 1}),
    }
    return Message(RecordDict(content), reply_to=message)


def main(folder: str) -> None:
    """Train, resume from the checkpoint, and print a summary as JSON."""
    torch.set_num_threads(1)
    root = Path(folder)
    root.mkdir()
    app = ClientApp(mods=[CompressionMod(memory=FileHome(root / "clients"))])
    app.train()(train)
    app.evaluate()(evaluate)
    grid, coder = LoopbackGrid(app, 2, node_ids=[1, 2]), "ecsq(nmse=0.1)"
    checkpoint = root / "server.ckpt"
    with patch.object(python_ans, "decode_words", wraps=python_ans.decode_words) as spy:
        for num_rounds, resume in ((2, None), (4, checkpoint)):
            strategy = Compressed(
                FedAvg(),
                coder,
                downlink=coder,
                checkpoint=checkpoint,
                resume=resume,
                seed=0,
            )
            initial = ArrayRecord({"weight": torch.zeros(SHAPE)})
            result = strategy.start(grid, initial, num_rounds=num_rounds)
    summary = {
        "model": hashlib.sha256(result.arrays["weight"].data).hexdigest(),
        "state_files": len(list(root.glob("clients/*.memory/*.full"))),
        "python_coder_calls": spy.call_count,
    }
    print(json.dumps(summary))


def evaluate(message: Message, context: Context) -> Message:
    metrics = MetricRecord({"num-examples": 1})
    return Message(RecordDict({"metrics": metrics}), reply_to=message)
