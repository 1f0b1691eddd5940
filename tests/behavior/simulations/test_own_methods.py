"""A researcher's own compressor or strategy enters a simulation."""

import pytest

from simulations import server_app
from simulations.config import Settings
from simulations.errors import SimulationError
from simulations.report import tradeoff
from simulations.report.summary import read_summaries
from simulations.runner.arguments import read_arguments
from simulations.runner.in_process import train_over_loopback
from simulations.server.strategy import build_strategy

OWN = "tests.support.own_strategies"
TASK = "--dataset digits --train-samples 60 --num-clients 2 --num-rounds 1 --name a"


@pytest.mark.parametrize(
    ("name", "num_replies"),
    [
        ("fedavg", 2),
        ("fedbuff", 2),
        ("flwr.serverapp.strategy:FedMedian", 2),
        (f"{OWN}:Choosing", 1),
    ],
)
def test_a_strategy_samples_as_usual_and_without_replays(
    name, num_replies, monkeypatch
):
    task = {"model": "tests.support.small_task:Classifier", "partition": "iid"}
    task |= {
        "dataset": "tests.support.small_task:load_images",
        "buffer_size": 2,
        "concurrency": 2,
    }
    settings = Settings(**task, strategy=name, num_rounds=2, fraction_train=0.5)
    strategy = build_strategy(settings)
    monkeypatch.setattr(server_app, "build_strategy", lambda _: strategy)
    train_over_loopback(4, settings)
    assert strategy.ledger.round(1)["num_replies"] == num_replies
    assert not strategy._run_settings.replays


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("flwr.server.strategy:FedAvg", "found one of the legacy API"),
        (f"{OWN}:build_legacy", "found one of the legacy API"),
        (f"{OWN}:build_without_sampling", "the run sets fraction_train"),
        (f"{OWN}:Looping", "its own start"),
        (f"{OWN}:build_clipped_by_clients", "clients do not clip"),
        (f"{OWN}:build_held_client_clipping", "clients do not clip"),
        ("flwr.serverapp.strategy:QFedAvg", "a function that supplies the others"),
        ("missing.py:Mine", "no such file"),
    ],
)
def test_an_unusable_strategy_is_rejected_before_any_run(name, message):
    with pytest.raises(SimulationError, match=message):
        read_arguments(["--strategy", name, "--fraction-train", "0.5"])


@pytest.mark.parametrize(
    "specs",
    [
        ["sparse_dithering(nu=0.1)", "sparse_dithering(nu=0.5)"],
        ["topk(k=3) >> ecsq(nmse=0.1)", "topk(fraction=0.5) >> ecsq(nmse=0.2)"],
        [
            "powersgd(rank=2, num_iterations=1)",
            "powersgd(rank=2, num_iterations=2)",
            "none",
        ],
    ],
)
def test_labels_keep_the_arguments_that_differ(specs):
    flags = [f"--uplink={spec}" for spec in specs]
    assert [run.setting for run in read_arguments(flags).runs] == specs
    assert len(read_arguments([*flags, "--only", specs[0]]).runs) == 1


@pytest.mark.parametrize(
    ("selection", "first", "lines"),
    [
        ("--only uncompressed", 0, ["sign", "powersgd"]),
        ("", 4, ["top-k", "sign", "powersgd"]),
    ],
)
def test_added_rows_get_a_line_for_each_compressor(
    selection, first, lines, simulate, tmp_path, monkeypatch
):
    simulate(f"tradeoff {TASK} --engine loopback --model logistic {selection}")
    specs = "sign()", "powersgd(rank=1, num_iterations=2)", "powersgd(rank=2) >> f16()"
    flags = " ".join(f"--uplink '{spec}'" for spec in specs)
    assert "Runs to execute: 3 " in simulate(f"--name a --resume {flags}")
    drawn = {}
    monkeypatch.setattr(
        tradeoff, "draw_tradeoff", lambda _, x, *__, colors: drawn.update(x[0].lines)
    )
    tradeoff.write_tradeoff(tmp_path, read_summaries(tmp_path / "runs" / "a"))
    assert list(drawn)[first:] == lines
    labels = [point.label for point in drawn["powersgd"]]
    assert labels == [
        "rank=1, num_iterations=2",
        "powersgd(rank=2, num_iterations=1) >> f16()",
    ]
