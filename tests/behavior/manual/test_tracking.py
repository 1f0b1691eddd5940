"""The printed recipe writes each round to TensorBoard before the next one starts."""

import re
from functools import partial
from pathlib import Path

import pytest
from flwr.app import Message, MetricRecord, RecordDict
from flwr.server.strategy import FedAvg as LegacyFedAvg
from flwr.serverapp.strategy import FedAvg
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

from fl_lowrank.strategies import Compressed
from fl_lowrank.tools.testing import LoopbackGrid
from tests.support import digit_apps, legacy_runs
from tests.support.sources import ROOT

PAGE = (ROOT / "docs" / "how-to" / "tracking.md").read_text("utf-8")
WRITER, MESSAGE_API, LEGACY_ON_CLIENTS, LEGACY_ON_SERVER = re.findall(
    r"```python\n(.*?)```", PAGE, re.DOTALL
)


@pytest.fixture
def names(monkeypatch, tmp_path):
    """Return the names that the page's first block defines."""
    monkeypatch.setattr(Path, "home", lambda: tmp_path)
    defined = {"Compressed": Compressed}
    exec(WRITER, defined)
    with defined["writer"]:
        yield defined


def read_curves(names):
    """Return the event file's values by tag and round."""
    events = EventAccumulator(str(names["writer"].log_dir)).Reload()
    tags = events.Tags()["scalars"]
    return {tag: {x.step: x.value for x in events.Scalars(tag)} for tag in tags}


def count_logged_rounds(names):
    return len(read_curves(names).get("accuracy", ()))


def check_curves(names, accuracies):
    """Compare the curves with the app's metrics, and with the ledger after the run."""
    curves, ledger = read_curves(names), names["strategy"].ledger
    rows = {number: ledger.round(number) for number in accuracies}
    assert curves["accuracy"] == pytest.approx(accuracies)
    errors = {number: row["nmse"] for number, row in rows.items() if "nmse" in row}
    assert curves.get("nmse", {}) == pytest.approx(errors)
    for way in "up", "down":
        assert curves[f"bytes/{way}"] == {
            number: row[f"bytes_{way}"] + row[f"bytes_{way}_evaluate"]
            for number, row in rows.items()
        }


@pytest.mark.parametrize("uplink", ["auto", "identity()"])
def test_the_recipe_for_the_message_api(uplink, names):
    logged_before = {}

    def train(message, *arguments):
        number = message.content["config"]["server-round"]
        logged_before[number] = count_logged_rounds(names)
        return digit_apps.pytorch(message, *arguments)

    app = digit_apps.client(train, compressed=True)

    @app.evaluate()
    def evaluate(message, context):
        model = digit_apps.network()
        model.load_state_dict(message.content["arrays"].to_torch_state_dict())
        metrics = {"accuracy": digit_apps.accuracy(model), "num-examples": 1}
        return Message(RecordDict({"metrics": MetricRecord(metrics)}), reply_to=message)

    names.update(Compressed=partial(Compressed, uplink=uplink), FedAvg=FedAvg)
    names.update(grid=LoopbackGrid(app, 2), arrays=digit_apps.plain_arrays())
    exec(MESSAGE_API, names)
    assert logged_before == {number: number - 1 for number in range(1, 11)}
    evaluations = names["result"].evaluate_metrics_clientapp
    check_curves(names, {number: x["accuracy"] for number, x in evaluations.items()})
    assert ("nmse" in read_curves(names)) == (uplink == "auto")


def score_model(parameters):
    loss = legacy_runs.distance(parameters, legacy_runs.target_of(0))
    return loss, 1.0 / (1.0 + loss)


@pytest.mark.parametrize(
    "code", [LEGACY_ON_CLIENTS, LEGACY_ON_SERVER], ids=["clients", "server"]
)
def test_the_recipe_for_the_legacy_api(code, names):
    logged_before = []

    class Client(legacy_runs.Quadratic):
        def fit(self, parameters, config):
            logged_before.append(count_logged_rounds(names))
            return super().fit(parameters, config)

        def evaluate(self, parameters, config):
            loss, accuracy = score_model(parameters)
            return loss, 1, {"accuracy": accuracy}

    names.update(FedAvg=LegacyFedAvg, test=score_model)
    exec(code, names)
    _, history = legacy_runs.train(names["strategy"], legacy_runs.wrapped(Client, 2), 3)
    assert logged_before == [0, 0, 1, 1, 2, 2]
    metrics = history.metrics_distributed or history.metrics_centralized
    check_curves(names, dict(metrics["accuracy"][-3:]))
    assert list(read_curves(names)["nmse"]) == [1, 2, 3]
