"""Find and stop all processes of a run, including those that Ray detaches."""

import contextlib
from collections.abc import Iterable

import psutil

# All processes of a run inherit this variable, even in new sessions or process groups.
MARK = "FL_LOWRANK_RUN_MARK"
_GRACE_SECONDS = 5.0


def marked_processes(mark: str) -> list[psutil.Process]:
    """Return the live processes whose `MARK` has this value, and their descendants."""
    found: set[psutil.Process] = set()
    for process in psutil.process_iter():
        # Other users' processes cannot be read, and any process may exit meanwhile.
        with contextlib.suppress(psutil.Error):
            if process.environ().get(MARK) == mark:
                found.add(process)
                # A process that changes its title may overwrite its environment.
                found.update(process.children(recursive=True))
    return [process for process in found if _is_alive(process)]


def stop_marked_processes(mark: str) -> None:
    """Terminate a run's processes, and kill those that outlast a grace period."""
    processes = marked_processes(mark)
    _signal_all(processes, "terminate")
    psutil.wait_procs(processes, timeout=_GRACE_SECONDS)
    # Search again: a terminating process may have started another.
    for _ in range(3):
        processes = marked_processes(mark)
        if not processes:
            return
        _signal_all(processes, "kill")
        psutil.wait_procs(processes, timeout=_GRACE_SECONDS)


def has_process(mark: str, word: str) -> bool:
    """Return whether one of a run's processes has a word in its command line."""
    for process in marked_processes(mark):
        with contextlib.suppress(psutil.Error):
            if word in " ".join(process.cmdline()):
                return True
    return False


def _is_alive(process: psutil.Process) -> bool:
    with contextlib.suppress(psutil.Error):
        return bool(process.status() != psutil.STATUS_ZOMBIE)
    return False


def _signal_all(processes: Iterable[psutil.Process], method: str) -> None:
    for process in processes:
        with contextlib.suppress(psutil.Error):
            getattr(process, method)()
