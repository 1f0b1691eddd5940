"""Run ``fl-lowrank simulate`` in this process, with an engine that tests control."""

import importlib
import io
import shlex
import sys
import uuid
from collections.abc import Callable
from contextlib import nullcontext, redirect_stderr, redirect_stdout
from pathlib import Path

import pytest

from fl_lowrank.compressors.registry import CLASSES
from fl_lowrank.runtime.user_modules import import_file
from simulations import config
from simulations.errors import SimulationError
from simulations.experiments import Run
from simulations.report.notes import notes
from simulations.report.summary import read_summaries
from simulations.runner import main, resuming
from simulations.runner.in_process import train_over_loopback
from simulations.storage.results import RunFolder

ROOT = Path("runs/a")
TASK = (
    "--engine loopback --device cpu --train-samples 60 --num-clients 2 "
    "--partition iid --local-steps 1 --fraction-evaluate 0 --model net.py:build"
)
MODEL = """
from torch import nn

def build():
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 10))
"""
COMPRESSOR = """
from dataclasses import dataclass
from fl_lowrank import TopK

@dataclass(frozen=True)
class Part(TopK):
    name = "part"
    fraction: float = {}
"""
#: Two rows, of which the first has the default of `COMPRESSOR`.
OWN_ROWS = "--uplink part() --uplink part(fraction=0.25)"


class Commands:
    """Commands on `ROOT`, in a project folder that has the model ``net.py``.

    Unless `trains` is set, a run only writes the files that training would write.
    `before_run` and `before_round` may raise an error, or start another command.
    """

    def __init__(
        self, folder: Path, patch: pytest.MonkeyPatch, *, trains: bool = False
    ) -> None:
        self.before_run: Callable[[Run], None] = lambda _: None
        self.before_round: Callable[[Path, int], None] = lambda *_: None
        self._trains, self._patch = trains, patch
        folder.mkdir(exist_ok=True)
        patch.chdir(folder)
        Path("net.py").write_text(MODEL)
        patch.setattr(sys, "path", list(sys.path))
        patch.delenv("FL_LOWRANK_MEMORY_DIR", raising=False)
        patch.setenv("FL_LOWRANK_IMPORT", "")
        patch.setattr(main, "ENGINES", {"loopback": self._execute})
        patch.setattr(main, "write_report", lambda *_: None)
        append = RunFolder.append_round

        def append_round(run, entry):
            self.before_round(run.path, entry["round"])
            append(run, entry)

        patch.setattr(RunFolder, "append_round", append_round)
        if not trains:
            patch.setattr(main, "_prepare_tasks", lambda *_: nullcontext(0))
            patch.setattr(main, "list_partition_notes", lambda *_: ())
            patch.setattr(resuming, "read_checkpoint", _read_checkpoint)

    def attempt(self, flags: str = "") -> tuple[int, str]:
        """Resume the folder, and return the exit code and the output."""
        with redirect_stdout(io.StringIO()) as output, redirect_stderr(output):
            code = main.main(shlex.split(f"--name a --resume {flags}"))
        return code, output.getvalue()

    def resume(self, flags: str = "", exit_code: int = 0) -> str:
        """Resume the folder, check the exit code, and return the output."""
        code, output = self.attempt(flags)
        assert code == exit_code, output
        return output

    def start(self, flags: str = "", exit_code: int = 0) -> str:
        """Run two rounds of a small task."""
        return self.resume(f"{TASK} --num-rounds 2 {flags}", exit_code)

    def refuse(self, flags: str = "") -> str:
        """Check that a command fails and changes nothing; return its output."""
        before = read_files()
        output = self.resume(flags, 1)
        assert read_files() == before
        return output

    def write_compressor(self, name: str = "part.py", default: float = 0.5) -> None:
        """Write `COMPRESSOR`, and forget its earlier versions as a new process does."""
        path = Path(name)
        path.parent.mkdir(exist_ok=True)
        path.write_text(COMPRESSOR.format(default))
        self._patch.setattr(sys, "dont_write_bytecode", True)
        self._patch.setenv("FL_LOWRANK_IMPORT", "")
        # Setting an entry first lets the patch remove the entry again when it ends.
        for table, key in (CLASSES.data, "part"), (sys.modules, path.stem):
            self._patch.setitem(table, key, None)
            del table[key]
        import_file.cache_clear()
        config._uplink.cache_clear()
        importlib.invalidate_caches()

    def _execute(self, queue, *_) -> None:
        for run in queue:
            self.before_run(run)
            if self._trains:
                train_over_loopback(run.num_clients, run.settings)
            else:
                _write_run(run)
            queue.finish(Path(run.settings.out))


def crash(*_: object) -> None:
    """Fail as a run does."""
    raise SimulationError("the run has crashed")


def edit(name: str = "net.py") -> None:
    """Give a Python file a content that it has not had."""
    Path(name).write_text(Path(name).read_text() + "# edited\n")


def read_files() -> dict[Path, bytes | bool]:
    """Return the contents of all result folders, except for the lock files."""
    paths = (x for x in ROOT.parent.rglob("*") if not x.name.startswith(".lock"))
    return {path: path.is_dir() or path.read_bytes() for path in paths}


def read_notes() -> str:
    """Return the footnotes of the folder's report."""
    return "\n".join(notes(read_summaries(ROOT)))


def _read_checkpoint(who, path, part):
    return {"progress": {"round": int(path.read_text())}}


def _write_run(run: Run) -> None:
    settings = run.settings
    folder, checkpoint = RunFolder.named(settings.out), Path(settings.checkpoint)
    first = int(checkpoint.read_text()) + 1 if checkpoint.is_file() else None
    folder.write_start(settings, {"num_clients": run.num_clients}, first)
    for number in range(first or 0, settings.num_rounds + 1):
        entry = {"round": number, "accuracy": 0.5, "seconds": 100}
        folder.append_round(entry | {"attempt": uuid.uuid4().hex})
        if settings.checkpoint:
            checkpoint.write_text(str(number))
    if settings.checkpoint:
        Path(settings.out, "model.pt").write_text("weights")
