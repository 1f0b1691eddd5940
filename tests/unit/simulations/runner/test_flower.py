"""What the runner passes to ``flwr run``: the app's folder and its run config."""

import math
import os
from pathlib import Path

import pytest
from flwr.common.config import parse_config_args

from simulations.errors import SimulationError
from simulations.runner.flower import to_toml
from tests.support.app_copy import copy_app
from tests.support.simulation_runs import REPOSITORY


@pytest.mark.parametrize(
    "text",
    [
        *("", "/home/me/runs", "/data/läufe/ü", "/data/\U0001f600 runs", "a=1 b='2'"),
        *('/data/my "best" run', "a\\b\\", "\x00\t\n\x7f\x85\u2028", 'a="b.toml"'),
    ],
)
def test_any_string_survives_the_run_config(text: str) -> None:
    config = {"out": text, "seed": -1, "lr": 1e-05, "max-norm": math.inf, "a": True}
    found = parse_config_args([to_toml(config)])
    assert found == config
    assert [type(value) for value in found.values()] == [str, int, float, float, bool]


def test_a_path_with_invalid_unicode_is_rejected() -> None:
    with pytest.raises(SimulationError, match="out must be valid Unicode"):
        to_toml({"out": os.fsdecode(b"/data/l\xe4ufe")})


def test_the_copied_app_has_the_packages_and_nothing_else(tmp_path: Path) -> None:
    packages = ("clients", "compare", "fl_lowrank", "simulations", "strategies")
    sources = (path for name in packages for path in (REPOSITORY / name).rglob("*.py"))
    copies = (path for path in copy_app(tmp_path).rglob("*") if path.is_file())
    assert {path.relative_to(tmp_path) for path in copies} == {
        Path("pyproject.toml"),
        *(path.relative_to(REPOSITORY) for path in sources),
    }
