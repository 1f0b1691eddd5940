"""``python -m simulations`` through ``flwr run`` and Ray, and plain ``flwr run``."""

import os
import signal
from pathlib import Path

import pytest

from simulations.runner.superlink import CONNECTION, LocalSuperLink
from simulations.storage.results import RunFolder
from tests.support.simulation_runs import ONE_WORKER, REPOSITORY, Started, run

pytestmark = pytest.mark.timeout(1800)

SMALL = ("--num-clients", "3", "--set", "train-samples=100", "--name", "run")
#: A task for which no process imports scikit-learn or flwr-datasets, which is slow.
TEXT = (
    *("--dataset", "dialogues", "--partition", "natural", "--model", "transformer"),
    *("--num-clients", "3", "--local-steps", "2", "--batch-size", "4"),
    *("--fraction-evaluate", "0", "--name", "run"),
)


#: A sitecustomize that makes Ray's startup time out as often as the file `left` says.
LATE = """
import importlib.abc, importlib.util, pathlib, sys

class Late(importlib.abc.MetaPathFinder):
    def find_spec(self, name, path, target=None):
        if name != "ray._private.services":
            return None
        sys.meta_path.remove(self)
        spec = importlib.util.find_spec(name)
        usual = spec.loader.exec_module
        spec.loader.exec_module = lambda module: (usual(module), late(module))
        return spec

def late(module):
    if "flwr-simulation" not in sys.argv[0]:  # Ray's own processes start no node
        return
    left = pathlib.Path(__file__).with_name("left")
    count = int(left.read_text())
    left.write_text(str(max(count - 1, 0)))
    if count:
        def get_node(*_):
            raise Exception("The current node timed out during startup.")
        module.get_node = get_node

sys.meta_path.insert(0, Late())
"""


def delay_ray(folder: Path, times: int) -> dict[str, str]:
    """Return an environment in which Ray's startup times out so many times."""
    folder.mkdir()
    (folder / "sitecustomize.py").write_text(LATE)
    (folder / "left").write_text(str(times))
    return {"PYTHONPATH": f"{folder}{os.pathsep}{REPOSITORY}"}


def test_flower_and_loopback_give_identical_results(tmp_path: Path) -> None:
    """Ray's first startup times out, and the runner retries."""
    # A package in the user's folder must not shadow the app's package.
    (tmp_path / "clients").mkdir()
    (tmp_path / "clients" / "__init__.py").write_text("raise RuntimeError('wrong')")
    environment = delay_ray(tmp_path / "hook", 1)
    through_flower = run(tmp_path, *SMALL, "--num-rounds", "2", environment=environment)
    assert through_flower.exit_code == 0, through_flower
    assert (tmp_path / "hook" / "left").read_text() == "0"
    assert not through_flower.processes_left()
    (tmp_path / "other").mkdir()
    in_process = run(
        tmp_path / "other", *SMALL, "--num-rounds", "2", "--engine", "loopback"
    )
    assert in_process.exit_code == 0, in_process
    found, expected = (
        RunFolder(folder / "runs" / "run").read_rounds()
        for folder in (tmp_path, tmp_path / "other")
    )
    assert len(found) == 3
    for entry, other in zip(found, expected, strict=True):
        # Times differ, and so do node IDs, by which evaluation samples its nodes.
        for key in ("round", "accuracy", "loss", "bytes_up", "num_replies", "dropped"):
            assert entry[key] == other[key]


def test_a_killed_server_app_is_reported(tmp_path: Path) -> None:
    started = Started(tmp_path, *TEXT, "--num-rounds", "500", environment=ONE_WORKER)
    started.wait_for(tmp_path / "runs" / "run" / "rounds.jsonl")
    started.find("flwr-simulation").kill()
    ended = started.wait()
    assert ended.exit_code == 1
    assert "of 500 rounds without giving a reason" in ended.stderr
    assert len(ended.stderr.splitlines()) == 1
    assert not ended.processes_left()


def test_a_second_startup_timeout_of_ray_is_reported(tmp_path: Path) -> None:
    environment = ONE_WORKER | delay_ray(tmp_path / "hook", 3)
    ended = run(tmp_path, *TEXT, "--num-rounds", "1", environment=environment)
    assert (tmp_path / "hook" / "left").read_text() == "1"
    assert ended.exit_code == 1, ended
    assert "its limit of 30 s, in two attempts" in ended.stderr
    assert not ended.processes_left()


def test_a_failure_inside_the_run_is_reported(tmp_path: Path) -> None:
    ended = run(tmp_path, *TEXT, "--set", "lr=1e9", environment=ONE_WORKER)
    assert ended.exit_code == 1
    assert "lower the learning rate" in ended.stderr
    assert len(ended.stderr.splitlines()) == 1
    assert not ended.processes_left()


def test_an_interrupt_stops_all_processes(tmp_path: Path) -> None:
    started = Started(tmp_path, *TEXT, "--num-rounds", "500", environment=ONE_WORKER)
    started.wait_for(tmp_path / "runs" / "run" / "rounds.jsonl")
    started.process.send_signal(signal.SIGINT)
    ended = started.wait()
    assert ended.exit_code == 130
    assert not ended.processes_left()


def test_plain_flwr_run_trains_the_repository_app(tmp_path: Path) -> None:
    with LocalSuperLink(tmp_path / "superlink.log") as link:
        process = link.start_flwr(
            *("run", str(REPOSITORY), CONNECTION, "--stream"),
            *("--run-config", "num-rounds=1"),
            log_path=tmp_path / "log.txt",
        )
        assert process.wait() == 0
        log = (tmp_path / "log.txt").read_text()
        assert link.last_run()["status"] == "finished:completed", log
    assert "Aggregated MetricRecord" in log
