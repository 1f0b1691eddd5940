"""On Ray, a client's exception ends the command, which then resumes."""

import os

import pytest

from simulations.storage.results import RunFolder
from tests.support.simulation_runs import ONE_WORKER, REPOSITORY, run

#: A sitecustomize by which a worker of Ray fails in its fifth training step.
BREAK = """
import itertools, os, sys

def watch(event, arguments, done=[]):
    if event == "import" and arguments[0].endswith(".local.training") and not done:
        import torch

        done.append(True)
        backward, steps = torch.Tensor.backward, itertools.count(1)
        torch.Tensor.backward = lambda x: {} if next(steps) == 5 else backward(x)

if "default_worker.py" in " ".join(sys.orig_argv):
    sys.addaudithook(watch)
"""


@pytest.mark.parametrize(
    ("failure", "text"),
    [("1 / 0", "ZeroDivisionError: division by zero;"), ("os._exit(1)", "ActorDied")],
)
def test_on_ray_the_command_fails_and_resumes(failure, text, tmp_path):
    flags = "--num-clients 2 --num-rounds 4 --local-steps 1 --train-samples 60 --name a"
    hook = tmp_path / "hook"
    hook.mkdir()
    (hook / "sitecustomize.py").write_text(BREAK.format(failure))
    environment = ONE_WORKER | {"PYTHONPATH": f"{hook}{os.pathsep}{REPOSITORY}"}
    ended = run(tmp_path, *flags.split(), environment=environment)
    assert ended.exit_code == 1, ended
    assert ended.stderr.startswith(f"Error: a client raised {text}")
    assert "Finished" not in ended.stdout
    assert not ended.processes_left()
    folder = RunFolder(tmp_path / "runs" / "a")
    assert len(folder.read_rounds()) == 3

    ended = run(tmp_path, *flags.split(), "--resume", "--engine", "loopback")
    assert ended.exit_code == 0, ended
    assert [entry["num_replies"] for entry in folder.read_rounds()] == [0, 2, 2, 2, 2]
