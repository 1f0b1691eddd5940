import dataclasses
import tomllib
from collections.abc import Mapping
from pathlib import Path

import pytest

from simulations.config import PROJECT_FOLDER, Settings, default_run_config
from simulations.errors import SimulationError
from simulations.server.strategy import MOMENTS, STRATEGIES


def test_pyproject_has_the_declared_keys_and_defaults() -> None:
    app = tomllib.loads((PROJECT_FOLDER / "pyproject.toml").read_text("utf-8"))
    assert app["tool"]["flwr"]["app"]["config"] == default_run_config()


def test_defaults_survive_the_round_trip() -> None:
    settings = Settings.from_run_config(default_run_config())
    assert settings == Settings()


@pytest.mark.parametrize(
    ("key", "table"),
    [("strategy", STRATEGIES), ("moments", MOMENTS)],
)
def test_declared_choices_match_the_implemented_ones(
    key: str, table: Mapping[str, object]
) -> None:
    assert list(Settings.declared()[key].choices) == list(table)


def test_pyproject_names_no_federation() -> None:
    # Flower would rewrite the file to move such a table elsewhere.
    app = tomllib.loads((PROJECT_FOLDER / "pyproject.toml").read_text("utf-8"))
    assert "federations" not in app["tool"]["flwr"]


@pytest.mark.parametrize(
    ("key", "typed", "value"),
    [
        ("lr", 1, 1.0),
        ("lr", ".1", 0.1),
        ("lr", "1/10", 0.1),
        ("fraction-train", "10%", 0.1),
        ("num_rounds", 3.0, 3),
        ("Num-Rounds", "1e2", 100),
        ("train-samples", "1_000", 1000),
        ("dataset", "Fashion_MNIST", "fashion-mnist"),
        ("model", "ResNet-18", "resnet18"),
        ("partition", "'IID'", "iid"),
        ("precision", "bf16", "bfloat16"),
        ("strategy", "FedAvg", "fedavg"),
        ("memory", "per_node", "per-node"),
        ("uplink", " “TopK(1%)” # few", "topk(fraction=0.01)"),
        ("uplink", "None", "none"),
        ("downlink", "", "identity()"),
        ("feedback", "EF21", "ef21"),
    ],
)
def test_values_accept_common_spellings(key: str, typed: object, value: object) -> None:
    config = Settings.from_run_config(default_run_config() | {key: typed})
    found = config.to_run_config()[key.lower().replace("_", "-")]
    assert found == value
    assert type(found) is type(value)


def test_checkpoint_path_expands_the_home_folder() -> None:
    config = Settings.from_run_config(default_run_config() | {"checkpoint": "~/a.ckpt"})
    assert config.to_run_config()["checkpoint"] == str(Path.home() / "a.ckpt")


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"lr": "fast"}, "expected lr to be a number, found 'fast'"),
        ({"num-rounds": 2.5}, "num-rounds to be an integer, found 2.5"),
        ({"num-rounds": 0}, "num-rounds must be from 1"),
        ({"fraction-train": 1.5}, "fraction-train must be from 1e-09 to 1"),
        ({"lr": float("nan")}, "lr must be from"),
        ({"speed": 1}, "unknown key 'speed'"),
        ({"out": "runs"}, "out must be an absolute path"),
        ({"checkpoint": "run.ckpt"}, "checkpoint must be an absolute path"),
        ({"evict": "partition-1"}, "set checkpoint too"),
        ({"evict-after": -1}, "evict-after must be from 0"),
        ({"seed": True}, "seed to be an integer, found True"),
        ({"lr": "0,1"}, "a comma between digits is ambiguous"),
        ({"uplink": False}, "uplink must be a string, found False"),
        ({"dataset": "svhn"}, "unknown dataset 'svhn', choose one of digits"),
    ],
)
def test_errors_say_what_is_wrong(change: dict[str, object], message: str) -> None:
    with pytest.raises(SimulationError, match=message):
        Settings.from_run_config(default_run_config() | change)


def test_learning_rate_follows_cosine_annealing() -> None:
    settings = dataclasses.replace(Settings(), lr=0.2, lr_end_factor=0.5, num_rounds=5)
    steps = [settings.lr_in(r) for r in range(1, 6)]
    assert steps[0] == 0.2
    assert steps[2] == pytest.approx(0.15)
    assert steps[4] == pytest.approx(0.1)
    assert steps == sorted(steps, reverse=True)
    assert dataclasses.replace(settings, num_rounds=1).lr_in(1) == 0.2


def test_a_missing_key_is_named() -> None:
    config = default_run_config()
    del config["lr"]
    with pytest.raises(SimulationError, match=r"missing keys \['lr'\]"):
        Settings.from_run_config(config)
