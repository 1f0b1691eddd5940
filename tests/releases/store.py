"""Store this commit's public names, small runs, and an app for later commits to run.

Run ``python -m tests.releases.store`` on a released commit, and commit the files that
it replaces in ``tests/releases/stored``.
"""

import json
import shutil
import tempfile
from pathlib import Path

import numpy as np
from flwr.app import Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.clients import CompressionMod, FileHome
from fl_lowrank.strategies import Compressed, Ledger
from fl_lowrank.tools.testing import LoopbackGrid
from simulations.main import main as simulate
from tests.releases.app import NUM_CLIENTS, Model, from_record, to_record
from tests.releases.names import list_public_names

STORED = Path(__file__).parent / "stored"
NAMES, ARCHIVE = STORED / "names.json", STORED / "runs.tar.xz"
#: The model with which the release itself has ended, in the folder of each run.
FINAL_MODEL = "final.npz"
#: The settings of each run. Top-k leaves large residuals, whose loss would show.
RUNS = {"defaults": {}, "topk": {"uplink": "topk(fraction=0.1)"}}
STORED_ROUNDS, NUM_ROUNDS = 2, 4
#: The archive's folder with an app of ``--write-app``, and the flags of that app.
APP, APP_FLAGS = "app", "--model logistic --num-rounds 2 --train-samples 300"


def draw_model(seed: int) -> Model:
    """Return a model that is just large enough for a compressed downlink."""
    rng = np.random.default_rng(seed)
    shapes = {"weight": (64, 66), "bias": (64,)}
    return {name: rng.normal(size=shape).astype("f4") for name, shape in shapes.items()}


def train(folder: Path, run: str, num_rounds: int) -> tuple[Model, Ledger]:
    """Start a run in a folder, or resume it from the checkpoint and state there."""
    app = ClientApp(mods=[CompressionMod(memory=FileHome(folder / "state"))])

    @app.train()
    def approach_optimum(message: Message, context: Context) -> Message:
        model = from_record(message.content["arrays"])
        optimum = draw_model(1 + int(context.node_config["partition-id"]))
        trained = {name: x + 0.05 * (optimum[name] - x) for name, x in model.items()}
        metrics = MetricRecord({"num-examples": 10})
        content = RecordDict({"arrays": to_record(trained), "metrics": metrics})
        return Message(content, reply_to=message)

    @app.evaluate()
    def evaluate(message: Message, context: Context) -> Message:
        metrics = MetricRecord({"num-examples": 10, "loss": 1.0})
        return Message(RecordDict({"metrics": metrics}), reply_to=message)

    checkpoint = folder / "run.ckpt"
    strategy = Compressed(
        FedAvg(),
        checkpoint=checkpoint,
        resume=checkpoint if checkpoint.exists() else None,
        seed=0,
        **RUNS[run],
    )
    grid = LoopbackGrid(app, NUM_CLIENTS)
    result = strategy.start(grid, to_record(draw_model(0)), num_rounds)
    return from_record(result.arrays), strategy.ledger


def main() -> None:
    """Replace the stored files."""
    STORED.mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory() as folder:
        stopped, finished = Path(folder, "stopped"), Path(folder, "finished")
        for run in RUNS:
            (stopped / run).mkdir(parents=True)
            train(stopped / run, run, STORED_ROUNDS)
            shutil.copytree(stopped / run, finished / run)
            final, _ = train(finished / run, run, NUM_ROUNDS)
            np.savez(stopped / run / FINAL_MODEL, **final)
        assert simulate([*APP_FLAGS.split(), "--write-app", str(stopped / APP)]) == 0
        # Server and clients hold the same references, which xz stores only once.
        shutil.make_archive(str(STORED / "runs"), "xztar", stopped)
    lines = (f'"{name}": {json.dumps(x)}' for name, x in list_public_names().items())
    NAMES.write_text("{\n" + ",\n".join(lines) + "\n}\n", "utf-8", newline="\n")


if __name__ == "__main__":
    main()
