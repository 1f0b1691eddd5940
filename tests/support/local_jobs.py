"""Jobs of ``compare`` that run in this process, since imports take seconds."""

from pathlib import Path

from fl_lowrank.compare.record import RunRecord
from fl_lowrank.compare.running.app import App
from fl_lowrank.compare.running.job import Job
from fl_lowrank.compare.running.server_process import ServerProcess
from fl_lowrank.compare.running.workspace import Relocation


def run_here(job: Job, folder: Path) -> RunRecord:
    """Run a job without a copy of the app, and without new processes."""
    assert isinstance(job.app, App), "scripts need their own processes"
    relocation = Relocation(job.app.folder, job.app.folder)
    return ServerProcess(job, folder, relocation).run_with_clients(job.app)
