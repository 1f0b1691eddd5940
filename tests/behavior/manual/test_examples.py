"""The manual's examples run, and the logs that it quotes are what a user sees."""

import logging
import re
import shutil
import sys
import textwrap
import tomllib
import types
from pathlib import Path

import pytest
import torch
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.clientapp.mod import fixedclipping_mod
from flwr.serverapp import ServerApp
from flwr.serverapp import strategy as flower_strategies
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.clients import CompressionMod, FileHome
from fl_lowrank.strategies import Compressed
from fl_lowrank.tools.testing import LoopbackGrid
from tests.support.sources import ROOT

DOCS = ROOT / "docs"


@pytest.fixture(autouse=True)
def _seed_and_capture(caplog):
    torch.manual_seed(0)
    caplog.set_level(logging.INFO, "flwr")


def find_block(page, words):
    """Return the only code block of a page that contains some words."""
    blocks = re.findall(
        r"```\w+\n(.*?)```", (DOCS / page).read_text("utf-8"), re.DOTALL
    )
    (block,) = (block for block in blocks if words in block)
    return block


def run_block(page, words, **names):
    exec(find_block(page, words), names)
    return names


def assert_quoted(page, words, output):
    """Compare a quote with an output, apart from numbers, spacing and each "..."."""

    def normalize(text):
        return " ".join(re.sub(r"\d+(\.\d+)?( [kM]?B)?", "0", text).split())

    for part in find_block(page, words).split("..."):
        assert normalize(part) in normalize(output)


def step(weight):
    return weight + 0.1 * torch.randn(len(weight), 1) * torch.randn(len(weight))


#: The side of a matrix that is too large for the size floor.
WITHOUT_SIZE_FLOOR = 320


def federate(
    strategy, change=step, mods=None, dtype=torch.float32, side=128, **arguments
):
    """Run three rounds in which two clients apply ``change`` to a matrix."""
    app = ClientApp(mods=mods or [CompressionMod()])

    @app.train()
    def train(msg, context):
        model = msg.content["arrays"].to_torch_state_dict()
        arrays = ArrayRecord({name: change(x) for name, x in model.items()})
        metrics = MetricRecord({"num-examples": 1})
        return Message(RecordDict({"arrays": arrays, "metrics": metrics}), reply_to=msg)

    initial = ArrayRecord({"backbone.weight": torch.randn(side, side, dtype=dtype)})
    strategy.start(LoopbackGrid(app, 2), initial, **arguments)
    return strategy


def create_fedavg():
    return FedAvg(fraction_evaluate=0.0)


def test_a_compressed_table_keeps_its_unchanged_rows_and_its_zeros():
    def train_and_prune(table):
        table[:64] += 0.1 * torch.randn(64, 128)
        table[:10] = 0.0
        return table

    tables = []

    def record(_, arrays):
        tables.append(arrays.to_torch_state_dict()["backbone.weight"])

    strategy = Compressed(create_fedavg(), seed=0)
    federate(strategy, train_and_prune, evaluate_fn=record)
    before, *_, after = tables
    assert torch.equal(after[64:], before[64:])
    assert not after[:10].any()
    assert strategy.ledger.compute_ratio("up") > 2


def test_the_ledger_and_the_log_show_the_first_message(caplog, capsys):
    strategy = Compressed(create_fedavg(), seed=0)
    federate(strategy, side=WITHOUT_SIZE_FLOOR, num_rounds=4)
    assert_quoted("how-to/initial-model.md", "the initial model makes up", caplog.text)
    run_block("guide/concepts.md", "ledger.rounds()", strategy=strategy)
    assert_quoted("guide/concepts.md", " bytes\n", capsys.readouterr().out)
    run_block("reference/guarantees.md", "ledger.arrays()[", strategy=strategy)
    assert capsys.readouterr().out.splitlines()[0].endswith("compressed initial")


def test_the_decaying_learning_rate_reaches_the_clients():
    rates = []

    def note_rate(msg, context, call_next):
        rates.append(msg.content["config"]["lr"])
        return call_next(msg, context)

    block = find_block("reference/error-feedback.md", "configure_train")
    method = textwrap.indent(block, "    ")
    names = {"FedAvg": FedAvg}
    exec(f"class Scheduled(FedAvg):\n{method}", names)
    strategy = Compressed(names["Scheduled"](fraction_evaluate=0.0))
    federate(strategy, mods=[CompressionMod(), note_rate], side=8, num_rounds=2)
    assert rates == pytest.approx([0.097, 0.097, 0.09409, 0.09409])


def test_the_log_explains_an_array_that_clients_keep(caplog):
    own = torch.randn(WITHOUT_SIZE_FLOOR, WITHOUT_SIZE_FLOOR)
    federate(Compressed(create_fedavg(), seed=0), lambda _: own, side=len(own))
    assert "These arrays cost most" in caplog.text
    assert "recomputed: 'backbone.weight' does not depend on" in caplog.text
    assert "list it in personal=[...]" in caplog.text


def test_a_small_model_in_float64_saves_bytes_only_on_request(caplog):
    strategy = federate(Compressed(create_fedavg(), seed=0), dtype=torch.float64)
    assert 'small and in float64, so "auto" is lossless' in caplog.text
    assert 'uplink="f16()", downlink="f16()" saves up to 4x' in caplog.text
    assert strategy.ledger.compute_ratio("up") == pytest.approx(1.0, abs=0.01)

    strategy = Compressed(create_fedavg(), uplink="f16()", downlink="f16()", seed=0)
    federate(strategy, dtype=torch.float64)
    assert strategy.ledger.compute_ratio("up") == pytest.approx(4.0, abs=0.1)


def test_the_log_reports_a_deleted_state_folder(caplog, tmp_path):
    def delete_state(*_):
        shutil.rmtree(tmp_path / "partition-0.memory", ignore_errors=True)

    mods = [CompressionMod(memory=FileHome(tmp_path))]
    federate(Compressed(create_fedavg(), seed=0), mods=mods, evaluate_fn=delete_state)
    assert "sending partition-0 its request again (reference missing)" in caplog.text
    assert "partition-0 keeps losing its state between messages" in caplog.text


def test_client_side_clipping_needs_no_setting():
    names = vars(flower_strategies) | {
        "Compressed": Compressed,
        "FedAvg": create_fedavg,
    }
    strategy = run_block("how-to/privacy.md", "ClientSideFixedClipping", **names)[
        "strategy"
    ]
    federate(strategy, mods=[CompressionMod(), fixedclipping_mod])
    assert str(strategy.feedback) == str(Compressed(create_fedavg()).feedback)
    assert strategy.ledger.compute_ratio("up") > 10


@pytest.fixture
def quickstart(monkeypatch, tmp_path):
    """Return the names of the quickstart's two apps, and its run config."""
    task = types.ModuleType("task")
    vars(task).update(run_block("guide/quickstart.md", "def build_model"))
    monkeypatch.setitem(sys.modules, "task", task)
    monkeypatch.setattr(Path, "home", lambda: tmp_path)
    project = tomllib.loads(find_block("guide/quickstart.md", "[tool.flwr.app]"))
    return (
        run_block("guide/quickstart.md", "ClientApp(mods"),
        run_block("guide/quickstart.md", "ServerApp()"),
        project["tool"]["flwr"]["app"]["config"],
    )


def test_the_app_of_the_quickstart_trains(caplog, quickstart):
    client, server, config = quickstart
    server["app"](
        LoopbackGrid(client["app"], 3), Context(1, 0, {}, RecordDict(), config)
    )
    assert float(re.findall(r"'accuracy': '?([\d.e-]+)", caplog.text)[-1]) > 0.85
    assert_quoted("guide/quickstart.md", "Clients sent", caplog.text)


def test_the_app_of_the_deployment_guide_resumes(caplog, quickstart, tmp_path):
    client, names, _ = quickstart
    names["app"] = ServerApp()
    server = run_block("guide/deployment.md", "@app.main()", **names)["app"]
    for num_rounds in 2, 4:
        context = Context(1, 0, {}, RecordDict(), {"num-rounds": num_rounds})
        server(LoopbackGrid(client["app"], 2), context)
    assert "run.ckpt, after round 2" in caplog.text
    model = ArrayRecord(torch.load(tmp_path / "fl" / "run" / "model.pt"))
    assert names["task"].evaluate(4, model)["accuracy"] > 0.8


def test_the_advice_for_lost_accuracy_is_more_precise_in_every_round():
    def add_noise(weight):
        return step(weight) + 0.02 * torch.randn_like(weight)

    advice = find_block("guide/tuning.md", 'preset="precise"')
    names = {"Compressed": Compressed, "FedAvg": create_fedavg}
    exec(advice, names)
    errors = []
    for strategy in names["strategy"], Compressed(create_fedavg(), seed=0):
        federate(strategy, add_noise, num_rounds=5)
        errors.append([row["nmse"] for row in strategy.ledger.rounds()])
    assert all(advised < default for advised, default in zip(*errors, strict=True))
