"""``python -m simulations``, as far as it runs without Flower's runtime."""

from pathlib import Path

import pytest
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.__main__ import main as run_program
from fl_lowrank.strategies import Compressed
from simulations.config import Settings, default_run_config
from simulations.errors import SimulationError
from simulations.experiments import EXPERIMENTS, Run
from simulations.runner.arguments import read_arguments
from simulations.server.strategy import build_strategy
from simulations.storage.results import RunFolder


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--uplink", "topk(fraction=2)"], r"fraction in \(0, 1\], found 2"),
        (["--uplink", "nonsense()"], "unknown compressor 'nonsense'.*topk"),
        (["--feedback", "magic"], "unknown feedback 'magic'.*ef21"),
        (["--dataset", "nope"], "unknown dataset 'nope'"),
        (["--model", "nope"], "unknown model 'nope'"),
        (["--strategy", "nope"], "unknown strategy 'nope'"),
        (["--set", "partition=nope"], "unknown partition 'nope'"),
        (["--set", "speed=1"], "unknown key 'speed'"),
        (["--set", "speed"], "expects KEY=VALUE"),
        (["--set", "out=/somewhere"], "out is set by --out"),
        (["digits-compare", "--set", "checkpoint=/c"], "belongs to one run, found 6"),
        (["--num-rounds", "0"], "num-rounds must be from 1"),
        (["--num-clients", "0"], "--num-clients must be at least 1"),
        (["--num-clients=4", "--num-clients=8"], r"one value .* found \[4, 8\]"),
        (["cifar", "--only", "nope"], "choose one of uncompressed, default, compact"),
        (["reprot"], "did you mean report"),
        (["--import", "missing.py"], "no such file"),
        (["--num-jobs", "0"], "--num-jobs must be at least 1"),
        (["--set", "lr=1", "momentum=0"], "write --set before 'momentum=0' too"),
        (["--fraction-train", "0,1"], "a comma between digits"),
        (["--seeds", "0"], "--seeds must be from 1 to 1000"),
        (["--seeds", "2", "--set", "seed=x"], "seed"),
        (
            ["--uplink", "f16()", "--uplink", "nonsense()"],
            "unknown compressor 'nonsense'",
        ),
        (["--seeds", "2", "--set", "checkpoint=/c"], "belongs to one run, found 2"),
        (["--num-gpus-per-client", "-1"], "--num-gpus-per-client must be a fraction"),
        (["--num-gpus-per-client", "1.5"], "--num-gpus-per-client must be a fraction"),
        (["--num-gpus-per-client", "nan"], "--num-gpus-per-client must be a fraction"),
        (["--num-gpus-per-client", "999"], "PyTorch finds .* GPU"),
        (["--resume"], "--resume needs the --name"),
        (["nope"], "unknown experiment 'nope'.*digits"),
        (
            ["digits-compare", "--uplink", "sign()"],
            "--uplink would override the difference between identity",
        ),
    ],
)
def test_invalid_arguments_give_a_one_line_error(
    arguments: list[str], message: str
) -> None:
    with pytest.raises(SimulationError, match=message) as caught:
        read_arguments(arguments)
    assert "\n" not in str(caught.value)


@pytest.mark.parametrize(
    ("typed", "change"),
    [
        (["--num_rounds", "3"], {"num-rounds": 3}),
        (["\u2013\u2013num-rounds", "3"], {"num-rounds": 3}),
        (["\u2014Num-Rounds=1e1"], {"num-rounds": 10}),
        (["--fraction-train", "10%"], {"fraction-train": 0.1}),
        (["--dataset", "Fashion_MNIST"], {"dataset": "fashion-mnist"}),
        (["--set", "lr =.1"], {"lr": 0.1}),
        (["--set", "lr=0.1,momentum=0.9"], {"lr": 0.1, "momentum": 0.9}),
        (["--set", "lr=0.1 Local_Epochs=1"], {"lr": 0.1, "local-epochs": 1}),
        (["--set", "uplink=topk(fraction=0.1)"], {"uplink": "topk(fraction=0.1)"}),
        (["--set", "uplink=b, lr: f16"], {"uplink": "b: f16(); lr: f16()"}),
        (["--set", "evict=1", "--set", "checkpoint=/c"], {"evict": "1"}),
        (["--set", "checkpoint=a.ckpt"], {"checkpoint": str(Path.cwd() / "a.ckpt")}),
        (["Digits", "--engine", "Loopback"], {}),
    ],
)
def test_arguments_accept_common_spellings(
    typed: list[str], change: dict[str, object]
) -> None:
    (only,) = read_arguments(typed).runs
    found = only.settings.to_run_config()
    assert {key: found[key] for key in change} == change


@pytest.mark.parametrize("name", EXPERIMENTS)
def test_experiments_expand_to_uniquely_named_runs(name: str) -> None:
    runs = EXPERIMENTS[name].runs({}, None)
    assert len({run.name for run in runs}) == len(runs)
    # The only engine that has a clock for client-speed.
    assert read_arguments([name, "--engine", "loopback"]).runs == runs


def test_the_default_experiment_is_the_default_task_and_compression() -> None:
    (only,) = read_arguments([]).runs
    assert only.settings.to_run_config() == default_run_config()
    assert build_strategy(only.settings).uplink == Compressed(FedAvg()).uplink
    assert only.num_clients >= 20


def test_a_folder_of_an_earlier_release_keeps_its_defaults(
    tmp_path: Path,
) -> None:
    folder = RunFolder.named(str(tmp_path / "old" / "default" / "seed-0"))
    folder.write_start(Settings(downlink="identity()"), {})
    place = ["--out", str(tmp_path), "--name", "old", "--resume"]
    uplinks = {run.setting: run.settings.uplink for run in compare(place)}
    assert uplinks == {"identity": "identity()", "default": Settings().uplink}
    assert {run.settings.downlink for run in compare(place)} == {"identity()"}
    place[3] = "new"
    last = compare(place)[-1].settings
    assert (last.uplink, last.downlink) == ("auto", "auto")


def compare(place: list[str]) -> list[Run]:
    return read_arguments(["digits-compare", *place]).runs


def test_flags_change_all_runs_and_a_seed_replaces_the_seeds() -> None:
    runs = read_arguments(
        ["digits-compare", "--seed", "5", "--set", "lr=0.5", "--num-clients", "7"]
    ).runs
    assert [run.name for run in runs] == ["identity/seed-5", "default/seed-5"]
    assert {(r.settings.seed, r.settings.lr, r.num_clients) for r in runs} == {
        (5, 0.5, 7)
    }


def test_num_rounds_may_be_overridden_even_where_settings_differ_in_it() -> None:
    runs = read_arguments(["fashion", "--num-rounds", "3", "--seed", "1"]).runs
    assert len(runs) == 6
    assert {(r.settings.num_rounds, r.settings.seed) for r in runs} == {(3, 1)}


@pytest.mark.parametrize(
    ("words", "meant"),
    [
        ("simulate --rounds 5", "--num-rounds"),
        ("simulate decentralised --epoks=5", "--epochs"),
        ("simulat --num-rounds 5", "simulate"),
    ],
)
def test_an_unknown_name_gets_one_line_with_the_closest(words, meant, capsys):
    with pytest.raises(SystemExit, match="2"):
        run_program(words.split())
    (line,) = capsys.readouterr().err.splitlines()
    assert f"did you mean {meant}?" in line


@pytest.mark.parametrize(
    ("flags", "rates", "num_notes"),
    [
        ("--strategy fedadam --strategy fedavgm", [(0.1, 0.1), (0.1, 1.0)], 1),
        ("--optimizer adamw --strategy fedadam --server-lr 1", [(0.001, 1.0)], 1),
        ("--optimizer adamw --set lr=0.1", [(0.1, 1.0)], 0),
        ("shakespeare --only reset", [(0.006, 1.0)], 0),
    ],
)
def test_adam_gets_its_usual_rate_unless_one_is_named(flags, rates, num_notes):
    runs = read_arguments(flags.split()).runs
    assert [(run.settings.lr, run.settings.server_lr) for run in runs] == rates
    assert sum(len(run.notes) for run in runs) == num_notes
