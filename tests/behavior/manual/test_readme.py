"""The README's Python lines run as printed, and save what the README claims."""

import re
from functools import cache, partial

import pytest
import torch
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg
from torch import nn

from benchmarks.manual import catalog, losses
from benchmarks.manual.results import FOLDER, TIMES
from fl_lowrank.clients import CompressionMod, build_gradient_fn
from fl_lowrank.strategies import Compressed
from fl_lowrank.tools.testing import LoopbackGrid
from tests.support.digit_apps import X, Y, accuracy, sgd
from tests.support.small_runs import partition_of
from tests.support.sources import ROOT

README = (ROOT / "README.md").read_text("utf-8")
BENCHMARKS = (ROOT / "docs" / "benchmarks.md").read_text("utf-8")
TWO_LINES, CHOICES = re.findall(r"```python\n(.*?)```", README, re.DOTALL)
NUM_CLIENTS, NUM_ROUNDS = 4, 8


def build_model():
    return nn.Sequential(nn.Linear(64, 1024), nn.ReLU(), nn.Linear(1024, 10))


def load_data(context):
    own = slice(partition_of(context), 1000, NUM_CLIENTS)
    return X[own], Y[own]


def compute_loss(model, message, context):
    x, y = map(torch.from_numpy, load_data(context))
    return nn.functional.cross_entropy(model(x), y)


def federate(app, strategy):
    """Return the accuracy, and the bytes of the uplink and of both directions."""

    @app.train()
    def train(message, context):
        model = build_model()
        model.load_state_dict(message.content["arrays"].to_torch_state_dict())
        sgd(model, *load_data(context))
        metrics = MetricRecord({"num-examples": 1})
        content = {"arrays": ArrayRecord(model.state_dict()), "metrics": metrics}
        return Message(RecordDict(content), reply_to=message)

    torch.manual_seed(0)
    model, grid = build_model(), LoopbackGrid(app, NUM_CLIENTS)
    result = strategy.start(grid, ArrayRecord(model.state_dict()), NUM_ROUNDS)
    model.load_state_dict(result.arrays.to_torch_state_dict())
    return accuracy(model), grid.bytes_up, grid.bytes_up + grid.bytes_down


@cache
def run_plain():
    return federate(ClientApp(), FedAvg(fraction_evaluate=0.0))


def run_two_lines():
    names = {"ClientApp": ClientApp, "FedAvg": partial(FedAvg, fraction_evaluate=0.0)}
    exec(TWO_LINES, names)
    return names


def measure_ratios(app, strategy):
    """Return the uplink's and the total ratio of a run, and check its accuracy."""
    score, up, total = federate(app, strategy)
    plain_score, plain_up, plain_total = run_plain()
    assert score > 0.7
    if "md_" not in str(strategy.uplink.codec):  # the guide offers these for research
        assert score > plain_score - 0.02
    return plain_up / up, plain_total / total


def read_lowest_ratio(row):
    """Return the lowest total ratio in a row of the benchmarks' summary."""
    return float(re.search(rf"\| .*{row}.*?\*\*(\d+)", BENCHMARKS)[1])


def test_each_printed_setting_saves_what_the_readme_claims():
    names = run_two_lines()
    _, default = measure_ratios(names["app"], names["strategy"])
    assert default >= read_lowest_ratio("A short run")

    (_, precise), (_, compact), (low_rank, _) = (
        measure_ratios(run_two_lines()["app"], eval(line, names))
        for line in CHOICES.splitlines()
    )
    assert read_lowest_ratio('preset="precise"') <= precise < default < compact
    assert low_rank > 10


@pytest.mark.parametrize("family", ["sparse_dithering", "md_weighted_greedy"])
def test_the_other_families_of_the_guide_save_as_much(family):
    guide = (ROOT / "docs" / "guide" / "tuning.md").read_text("utf-8")
    spec = re.search(rf"\| `({family}.+?)` \|", guide)[1]
    gradient = build_gradient_fn(build_model(), compute_loss)
    app = ClientApp(mods=[CompressionMod(gradient=gradient)])
    strategy = Compressed(FedAvg(fraction_evaluate=0.0), uplink=spec)
    assert measure_ratios(app, strategy)[0] > 10


def test_the_opening_follows_from_the_table_that_it_links_to():
    opening, _, _ = README.partition("```")
    assert "[typically](docs/benchmarks.md#summary)" in opening
    _, summary = BENCHMARKS.split("## Summary")
    first_table, _, _ = summary.partition("<!-- end -->")
    ratios = list(map(int, re.findall(rf"(\d+){TIMES}", first_table)))
    assert f"**{min(ratios)}{TIMES} to {max(ratios)}{TIMES} less traffic**" in opening
    gaps = map(float, re.findall(r"[+-]\d+\.\d+", first_table))
    assert min(gaps) >= -losses.MAX_POINTS_LOST


def test_the_opening_links_to_each_task_that_misses_its_bound():
    opening, _, _ = README.partition("```")
    assert "within 0.5 percentage points" in opening
    results = {name: catalog.load_results(name) for name in catalog.BENCHMARKS}
    assert "lose more](docs/benchmarks.md#where-the-default-loses-accuracy)" in opening
    _, rest = BENCHMARKS.split("### Where the default loses accuracy")
    section, _, _ = rest.partition("## ")
    listed = re.findall(r"^\| `(.+?)`", section, re.MULTILINE)
    assert listed == [task for _, task in losses.list_losses(results)]
    covered = {name for name, _ in losses.list_differences(results)}
    assert covered == losses.SCORES.keys()
    for path in FOLDER.glob("*.json"):
        assert path.stem in covered or '"accuracy"' not in path.read_text("utf-8")


def test_the_worst_loss_is_on_the_data_that_the_readme_names():
    results = {name: catalog.load_results(name) for name in catalog.BENCHMARKS}
    benchmark, _ = next(iter(losses.list_losses(results)))
    assert benchmark == "tables"
