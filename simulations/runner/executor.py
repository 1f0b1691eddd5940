"""Execute a queue of runs in parallel, each in a process that ends with the command."""

import os
import signal
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import NamedTuple

from ..common.devices import set_visible_gpus
from ..storage.results import RunFolder
from .applying import RunQueue
from .parallel import exit_with_parent, process_context

_POLL_SECONDS = 0.2


class _Job(NamedTuple):
    """A running process, with its run's folder, its GPU and the time it began."""

    process: BaseProcess
    folder: Path
    gpu: str | None
    begin: float


def execute_runs[AnyRun](
    queue: RunQueue[AnyRun],
    execute: Callable[[AnyRun], object],
    slots: Sequence[str | None],
    *,
    preload: Sequence[str],
    on_exit: Callable[[Path, int], None],
    on_poll: Callable[[Path], None] = lambda _: None,
) -> None:
    """Call `execute` on each run in a new process, as soon as a slot is free.

    An exception, whether from a callback or a signal, kills the running processes, and
    no further run starts.

    Parameters
    ----------
    slots : Sequence
        The GPU of each process that may run at the same time. None hides no GPU.
    preload : Sequence[str]
        The modules to import once for all processes.
    on_exit : Callable
        Receives the folder of a run that has ended, and the exit code of its process.
    on_poll : Callable
        Receives the folder of each running run at intervals, and before `on_exit`.
    """
    context = process_context(*preload)
    waiting, free = zip(queue.runs, queue, strict=True), list(slots)
    working: list[_Job] = []
    try:
        while True:
            while free and (taken := next(waiting, None)) is not None:
                (folder, run), gpu = taken, free.pop(0)
                process = context.Process(
                    target=_work, args=(execute, run, gpu, dict(os.environ))
                )
                process.start()
                working.append(_Job(process, folder, gpu, time.monotonic()))
            if not working:
                return
            time.sleep(_POLL_SECONDS)
            for job in list(working):
                exit_code = job.process.exitcode
                on_poll(job.folder)
                if exit_code is not None:
                    on_exit(job.folder, exit_code)
                    RunFolder(job.folder).add_wall_seconds(time.monotonic() - job.begin)
                    working.remove(job)
                    free.append(job.gpu)
                    queue.finish(job.folder)
    finally:
        for job in working:
            job.process.kill()
            job.process.join()
        for job in working:
            RunFolder(job.folder).add_wall_seconds(time.monotonic() - job.begin)


def _work[AnyRun](
    execute: Callable[[AnyRun], object],
    run: AnyRun,
    gpu: str | None,
    environment: Mapping[str, str],
) -> None:
    exit_with_parent()
    os.environ.clear()  # the fork server may stem from an earlier command
    os.environ.update(environment)
    if gpu is not None:
        set_visible_gpus([gpu])
    try:
        execute(run)
    except KeyboardInterrupt:  # Ctrl-C reaches the command too, which reports it
        sys.exit(128 + signal.SIGINT)
