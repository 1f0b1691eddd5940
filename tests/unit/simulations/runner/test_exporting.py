"""``fl-lowrank simulate --write-app``."""

import shlex
import tomllib
from pathlib import Path

import pytest
from flwr.cli.build import build_fab_from_disk
from flwr.common.config import get_fab_config, parse_config_args

from fl_lowrank.__main__ import main
from simulations.config import PROJECT_FOLDER, default_run_config


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def simulate(flags: str) -> int:
    return main(["simulate", *shlex.split(flags)])


@pytest.mark.filterwarnings("ignore:GitWildMatchPattern")  # Flower uses an old name
def test_the_app_has_the_settings_of_one_run(tmp_path, capsys):
    """The machine that writes the app needs neither the data nor a GPU."""
    flags = '--dataset "Jo\'s [ü].npz" --model task.py:Net --partition iid --lr 1e-5'
    flags += " --num-clients 7 --checkpoint a.ckpt --num-gpus-per-client 1 --name b"
    assert simulate(f"{flags} --write-app 'my app'") == 0
    assert [path.name for path in tmp_path.iterdir()] == ["my app"]
    project = get_fab_config(build_fab_from_disk(tmp_path / "my app"))
    assert project["project"]["dependencies"] == []
    own = tomllib.loads((PROJECT_FOLDER / "pyproject.toml").read_text("utf-8"))
    assert project["project"]["requires-python"] == own["project"]["requires-python"]
    assert project["tool"]["flwr"]["app"]["config"] == default_run_config() | {
        "dataset": str(tmp_path / "Jo's [ü].npz"),
        "model": f"{tmp_path / 'task.py'}:Net",
        "partition": "iid",
        "lr": 1e-5,
        "device": "cuda",
    }
    text = capsys.readouterr().out
    assert "[ü].npz (not found on this machine)" in text
    words = shlex.split(next(x for x in text.splitlines() if "flwr run" in x))
    assert words[2] == str(tmp_path / "my app")
    assert parse_config_args([words[-3], words[-1]]) == {
        "out": str(tmp_path / "runs" / "b"),
        "checkpoint": str(tmp_path / "a.ckpt"),
        "num-supernodes": 7,
        "client-resources-num-cpus": 1,
        "client-resources-num-gpus": 1,
    }


def test_sites_need_neither_the_servers_data_nor_a_simulation(tmp_path, capsys):
    flags = "--dataset server.npz --model task.py:Net --partition local --name b"
    assert simulate(f"{flags} --write-app app") == 0
    everywhere, rest = capsys.readouterr().out.split("Only the server needs")
    assert "task.py" in everywhere
    assert "server.npz" not in everywhere
    (command,) = (line for line in rest.splitlines() if "flwr run" in line)
    assert parse_config_args(shlex.split(command)[-1:]) == {
        "out": str(tmp_path / "runs" / "b"),
        "checkpoint": str(tmp_path / "runs" / "b" / "run.ckpt"),
    }


def test_the_printed_settings_are_those_of_the_manual(capsys, pytestconfig):
    assert simulate("--write-app .") == 0
    text = capsys.readouterr().out
    page = (pytestconfig.rootpath / "docs" / "guide" / "simulations.md").read_text(
        "utf-8"
    )
    lines = [x for x in page.splitlines() if x.startswith(("export ", "test -e"))]
    assert len(lines) == 5
    for line in lines:
        assert line.partition("#")[0].strip() in text


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("--write-app app families", "found 5 runs"),
        ("--write-app app --seeds 2", "found 2 runs"),
        ("--write-app .", "expected a new or empty folder"),
        ("--write-app mine.txt", "cannot write into"),
        ("--write-app ''", "expects a folder"),
        ("--write-app app --client-speed 5", "--client-speed works only"),
        ("--write-app app --name a --resume", "--resume works only"),
        ("--write-app app --num-gpus-per-client 1.5", "must be a fraction"),
        ("--dataset a.npz --partition local", "add --write-app"),
        ("--dataset a.npz --partition iid --partition local", "add --write-app"),
    ],
)
def test_a_refusal_is_one_line_and_writes_nothing(flags, message, tmp_path, capsys):
    Path("mine.txt").touch()
    assert simulate(flags) == 1
    (line,) = capsys.readouterr().err.splitlines()
    assert message in line
    assert [path.name for path in tmp_path.iterdir()] == ["mine.txt"]
