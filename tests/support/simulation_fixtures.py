"""Fixtures of the simulations' tests. Every run loads them, so they import on use."""

import shlex
import sys

import pytest


@pytest.fixture
def simulate(tmp_path, monkeypatch, capsys):
    """Return a function that runs the command in `tmp_path`, and returns its output.

    To save seconds, runs execute in this process, and no report is written.
    """

    from simulations.runner import main
    from simulations.runner.in_process import train_over_loopback

    def execute(runs, *_):
        for run in runs:
            train_over_loopback(run.num_clients, run.settings)

    def run_command(flags, exit_code=0):
        capsys.readouterr()
        code = main.main(shlex.split(flags))
        output = "".join(capsys.readouterr())
        assert code == exit_code, output
        return output

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.delenv("FL_LOWRANK_MEMORY_DIR", raising=False)
    monkeypatch.setattr(main, "ENGINES", {"loopback": execute})
    monkeypatch.setattr(main, "write_report", lambda *_: None)
    return run_command


@pytest.fixture
def figures(monkeypatch):
    """Collect the figures by file name, without the time that rendering takes."""
    from matplotlib.figure import Figure

    saved = {}
    monkeypatch.setattr(Figure, "savefig", lambda f, p, **_: saved.update({p.name: f}))
    return saved
