"""SCAFFOLD finds the optimum with each common format of the clients' replies.

Clients correct their local steps with control variates, which they receive with the
model. FedAvg would converge to another point, since the clients' curvatures differ.
"""

import re
from collections.abc import Callable
from functools import cache

import numpy as np
import pytest
from flwr.app import Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg, Strategy

from fl_lowrank.clients import CompressionMod
from fl_lowrank.strategies import Compressed
from fl_lowrank.tools.testing import LoopbackGrid
from tests.support.small_runs import partition_of, record_of
from tests.support.sources import ROOT

NUM_CLIENTS, NUM_ROUNDS, SHAPE, STEPS, LR = 4, 13, (20, 30), 10, 0.2
#: Unlike `SHAPE`, this is large enough for a lossy downlink.
LARGE_SHAPE = 100, 300

Arrays = dict[str, np.ndarray]
#: Builds the records of a reply from the received model x, the global control variate
#: c, the trained model y, and the delta d of the client's control variate.
MakeReply = Callable[[np.ndarray, np.ndarray, np.ndarray, np.ndarray], Arrays]
REPLY_FORMATS: dict[str, MakeReply] = {
    "changes in a record of their own": lambda x, c, y, d: {
        "arrays": y,
        "control-changes": d,
    },
    "changes": lambda x, c, y, d: {"arrays": y, "control": d},
    "changes of the model, too": lambda x, c, y, d: {"arrays": y - x, "control": d},
    "new values": lambda x, c, y, d: {"arrays": y, "control": c + d},
    "new values, and changes of the model": lambda x, c, y, d: {
        "arrays": y - x,
        "control": c + d,
    },
}


@cache
def draw_problem(shape: tuple[int, ...]) -> tuple[np.ndarray, np.ndarray]:
    """Return the curvatures and the optima of the clients' quadratic losses."""
    rng = np.random.default_rng(0)
    curvatures = rng.uniform(0.1, 1.0, (NUM_CLIENTS, *shape))
    return curvatures, 2.0 * rng.normal(size=shape) + rng.normal(size=curvatures.shape)


def app_of(make_reply: MakeReply, compressed: bool) -> ClientApp:
    app = ClientApp(mods=[CompressionMod()] if compressed else [])

    @app.train()
    def train(message: Message, context: Context) -> Message:
        partition = partition_of(context)
        x, global_control = (
            message.content[k]["w"].numpy() for k in ("arrays", "control")
        )
        curvatures, optima = draw_problem(x.shape)
        local = np.zeros(x.shape)
        if "own" in context.state:
            local = context.state["own"]["w"].numpy()
        y = x.astype(np.float64)
        for _ in range(STEPS):
            gradient = curvatures[partition] * (y - optima[partition])
            y -= LR * (gradient - local + global_control)
        change = (x - y) / (STEPS * LR) - global_control
        context.state["own"] = record_of(w=local + change)
        found = make_reply(x, global_control, y, change)
        content = {k: record_of(w=v.astype(np.float32)) for k, v in found.items()}
        metrics = MetricRecord({"num-examples": 1})
        return Message(RecordDict({**content, "metrics": metrics}), reply_to=message)

    return app


class Scaffold(FedAvg):
    """Adds the mean reply to the model and the control variate, or replaces them.

    ``way`` names the format of the replies, which decides between the two.
    """

    way = ""

    def configure_train(self, server_round, arrays, config, grid):
        self.model = arrays["w"].numpy()
        if server_round == 1:
            self.control = np.zeros_like(self.model)
        messages = list(super().configure_train(server_round, arrays, config, grid))
        for message in messages:
            control = record_of(w=self.control)
            message.content = RecordDict({**message.content, "control": control})
        return messages

    def aggregate_train(self, server_round, replies):
        contents = [reply.content for reply in replies]
        records = contents[0].array_records
        model, control = (
            np.mean([c[k]["w"].numpy() for c in contents], 0) for k in records
        )
        self.control = control + (0 if "new values" in self.way else self.control)
        if "model" in self.way:
            model += self.model
        return record_of(w=model), MetricRecord()


def scaffold(reply_format: str) -> Scaffold:
    strategy = Scaffold(fraction_evaluate=0.0)
    strategy.way = reply_format
    return strategy


def measure_error(
    reply_format: str, strategy: Strategy, shape=SHAPE, num_rounds=NUM_ROUNDS
) -> float:
    """Train, and return the distance to the optimum relative to its norm."""
    app = app_of(REPLY_FORMATS[reply_format], isinstance(strategy, Compressed))
    grid = LoopbackGrid(app, NUM_CLIENTS)
    arrays = record_of(w=np.zeros(shape, np.float32))
    found = strategy.start(grid, arrays, num_rounds=num_rounds).arrays["w"].numpy()
    curvatures, optima = draw_problem(shape)
    optimum = np.average(optima, 0, curvatures)
    return float(np.linalg.norm(found - optimum) / np.linalg.norm(optimum))


@pytest.mark.parametrize("reply_format", REPLY_FORMATS)
def test_scaffold_finds_the_optimum(reply_format: str) -> None:
    assert measure_error(reply_format, scaffold(reply_format)) < 1e-3
    assert (
        measure_error(reply_format, Compressed(scaffold(reply_format), seed=0)) < 1e-3
    )


@pytest.mark.parametrize("reply_format", REPLY_FORMATS)
def test_the_errors_of_the_downlink_do_not_add_up(reply_format: str) -> None:
    strategy = Compressed(scaffold(reply_format), seed=0)
    assert measure_error(reply_format, strategy, LARGE_SHAPE, num_rounds=30) < 1e-3


def test_a_second_record_can_have_its_own_compressor() -> None:
    """Runs the manual's example; by default the record is exact."""
    reply_format = "changes in a record of their own"
    page = ROOT / "docs" / "how-to" / "custom-strategies.md"
    example = re.search(
        r"strategy = Compressed\(\n    Scaffold.*?\n\)", page.read_text(), re.S
    )
    assert example
    names = {"Compressed": Compressed, "Scaffold": lambda: scaffold(reply_format)}
    exec(example[0], names)
    strategy = names["strategy"]
    assert measure_error(reply_format, strategy) < 1e-3
    last = strategy.ledger.rounds()[-1]
    assert last["bytes_up"] < 0.6 * NUM_CLIENTS * 4 * np.prod(SHAPE)


def test_a_record_with_large_values_does_not_degrade_the_model() -> None:
    """Small learning rates and noisy gradients make control deltas dwarf updates."""
    rng = np.random.default_rng(1)
    step = rng.normal(size=SHAPE)

    def make_reply(
        x: np.ndarray, c: np.ndarray, y: np.ndarray, d: np.ndarray
    ) -> Arrays:
        return {"arrays": x + step, "control": c + 1000 * rng.normal(size=SHAPE)}

    strategy = Compressed(scaffold("new values"), seed=0)
    grid = LoopbackGrid(app_of(make_reply, compressed=True), NUM_CLIENTS)
    arrays = record_of(w=np.zeros(SHAPE, np.float32))
    found = strategy.start(grid, arrays, num_rounds=4).arrays["w"].numpy()
    assert np.linalg.norm(found - 4 * step) < 0.1 * np.linalg.norm(4 * step)
