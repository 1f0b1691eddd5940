"""Scripts run unchanged in processes of their own, also if they hang or crash."""

import re
import shutil
import socket

import psutil
import pytest
import torch

from fl_lowrank.compare import AppError, compare_app
from fl_lowrank.compare.record import PLAIN
from fl_lowrank.compare.running import process
from fl_lowrank.compare.running.job import Job
from fl_lowrank.compare.running.progress import Progress
from fl_lowrank.compare.running.scripts import read_scripts
from fl_lowrank.compare.running.workspace import Workspace
from tests.support.compared_folders import read_files
from tests.support.sources import ROOT

#: Takes the place of Ray, which a failing test must not start.
RAY = "def init(*args, **kwargs):\n    raise SystemExit('Ray was started')\n"


@pytest.fixture(autouse=True)
def address(tmp_path, monkeypatch):
    """Yield the address of a server that no script may contact."""
    shutil.copy(ROOT / "tests/support/compared_script.py", tmp_path / "main.py")
    (tmp_path / "model.pt").write_text("trained for a week")
    (tmp_path / "ray.py").write_text(RAY)
    (tmp_path / "with_ray.py").write_text(
        "import ray, runpy\nray.init()\nrunpy.run_path('main.py', run_name='__main__')"
    )
    before = read_files(tmp_path)
    monkeypatch.chdir(tmp_path)
    with socket.create_server(("127.0.0.1", 0)) as server:
        yield f"127.0.0.1:{server.getsockname()[1]}"
        server.setblocking(False)
        with pytest.raises(BlockingIOError):
            server.accept()
    assert read_files(tmp_path) == before


def run_once(script, arguments, progress):
    scripts = read_scripts(script, arguments, [], None)
    job = Job(scripts, {"preset": "default"}, 0, adds_mod=True)
    return process.run_job(job, Workspace(scripts.folder, []), progress, None)


def test_a_server_and_its_client_scripts_are_compared(address, tmp_path):
    comparison = compare_app(
        "main.py",
        arguments=["server", address, f"--out={tmp_path / 'model.pt'}"],
        client_commands=f"main.py client {address} --client_ID {{id}}",
        num_clients=2,
        presets="default",
        control=False,
    )
    # The clients keep their own seeds and variables.
    generators = [torch.Generator().manual_seed(index) for index in range(2)]
    model = torch.ones(80, 64)
    for _ in range(3):
        model = (
            model / 2 + sum(torch.randn(80, 64, generator=x) for x in generators) / 20
        )
    expected = {
        "evaluate loss": float(model.square().mean()),
        "train count": 3,
        "train id": 0.5,
    }
    assert comparison.effects[PLAIN].metrics == pytest.approx(expected)
    assert comparison.effects["default"].metrics == pytest.approx(expected, rel=0.1)
    assert comparison.effects["default"].ratio > 2
    assert comparison.is_repeatable
    assert "CompressedClient(client)" in str(comparison)


@pytest.mark.parametrize("role", ["start_simulation", "run_simulation"])
def test_a_simulation_runs_without_ray(role, address):
    run = run_once("with_ray.py", [role, address], Progress(""))
    assert (run.error, run.failures, run.num_clients) == ("", [], 3)
    assert run.curves["train count"] == {1: 1, 2: 1, 3: 1}  # as with Ray
    assert run.curves["evaluate loss"][3] < 0.05
    assert run.calls[-1].bytes_down < 80 * 64
    assert run.has_client_app == (role == "run_simulation")


@pytest.mark.parametrize(
    ("role", "message"),
    [
        ("--fault raise client", r"about to read.*client 1.*main\.py.*decoder\.py"),
        ("nothing", "client 1: .* before it called start_client"),
        ("launcher", "could reach a real server"),
    ],
)
def test_one_failing_client_ends_the_run(role, message, address):
    before = set(psutil.Process().children())
    commands = [f"main.py client {address}", f"python -m main {role} {address}"]
    with pytest.raises(AppError, match=re.compile(message, re.DOTALL)):
        compare_app("main.py", arguments=["server", address], client_commands=commands)
    assert set(psutil.Process().children()) <= before


def test_a_hanging_app_is_shown_and_leaves_no_process(address, monkeypatch):
    notices = []

    class Impatient(Progress):
        def show_notice(self, text):
            notices.append(text)
            if "pids" in text:
                raise KeyboardInterrupt

    monkeypatch.setattr(process, "_STALL_SECONDS", 2.0)
    with pytest.raises(KeyboardInterrupt):
        run_once(
            "main.py", ["start_simulation", address, "--fault=hang"], Impatient("")
        )
    assert notices[0].startswith("Still running")
    assert 'File "' not in "".join(notices[:-1])
    assert "round 1, client" in notices[-1]
    assert "time.sleep(200)" in notices[-1]
    pids = set(map(int, re.search(r"pids (\d+) (\d+)", notices[-1]).groups()))
    _, left = psutil.wait_procs([x for x in psutil.process_iter() if x.pid in pids], 2)
    assert all(x.status() == psutil.STATUS_ZOMBIE for x in left)


@pytest.mark.parametrize(
    ("fault", "error"),
    [("stop", ""), ("uncaught", "converged"), ("crash", "IndexError")],
)
def test_a_script_may_stop_early_but_hides_no_crash(fault, error, address):
    arguments = ["start_simulation", address, f"--fault={fault}"]
    run = run_once("main.py", arguments, Progress(""))
    assert run.num_rounds == 2
    assert error in run.error
    assert bool(run.error) == bool(error)


@pytest.mark.parametrize("plain_crash", ["OSError: another text", ""])
def test_a_late_crash_of_a_client_is_excused_if_plain_flower_has_it(
    plain_crash, address
):
    client = f"main.py client {address} --fault late"
    scripts = read_scripts("main.py", ["server", address], [client], 2)
    job = Job(scripts, {"preset": "default"}, 0, adds_mod=True, plain_crash=plain_crash)
    run = process.run_job(job, Workspace(scripts.folder, []), Progress(""), None)
    crash = "OSError: no folder for the plots"
    if plain_crash:
        assert (run.num_rounds, run.error, run.late_error) == (3, "", crash)
    else:
        assert crash in run.error
        assert not run.late_error
