"""A run that is killed on Ray resumes with its residuals."""

import signal
import time
from pathlib import Path

from simulations.report.notes import notes
from simulations.report.summary import read_summaries
from simulations.storage.results import RunFolder
from tests.support import simulation_runs

RESUME = "--name a --resume"
ROOT = Path("runs/a")


def read_notes(root=ROOT):
    return " ".join(notes(read_summaries(root)))


def test_a_run_that_is_killed_on_ray_keeps_residuals_and_references(tmp_path):
    flags = "--model mlp --num-clients 4 --num-rounds 12 --name a"
    environment, root = simulation_runs.ONE_WORKER, tmp_path / ROOT
    started = simulation_runs.Started(tmp_path, *flags.split(), environment=environment)
    while len(RunFolder(root).read_rounds()) < 4 and started.process.poll() is None:
        time.sleep(0.05)
    time.sleep(0.3)
    started.find("flwr-simulation").kill()
    started.process.send_signal(signal.SIGINT)
    assert RESUME in started.wait().stderr
    ended = simulation_runs.run(tmp_path, *RESUME.split(), environment=environment)
    assert ended.exit_code == 0, ended
    assert "continues in round" in ended.stdout
    assert "lost their state" not in read_notes(root)
    log = (root / "log.txt").read_text()
    assert "reference missing" not in log
    assert "residual" not in log
    assert {x["num_replies"] for x in RunFolder(root).read_rounds()[1:]} == {4}
