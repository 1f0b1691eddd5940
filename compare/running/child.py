"""The entry point of each process of a run."""

import os
import pickle
import site
import sys
import sysconfig
import threading
import time
import traceback
from contextlib import suppress
from inspect import getattr_static
from pathlib import Path

import psutil

from fl_lowrank.runtime.system import kill_process_group

from .client_process import ClientProcess
from .failures import extract_frames
from .guard import RUN_VARIABLE, publish, set_handlers
from .scripts import Scripts
from .server_process import ServerProcess

_POLL_SECONDS = 0.25


def serve_job() -> None:
    """Play the part that the argument names in the job that the command has written."""
    name = sys.argv.pop()
    folder = Path(os.environ[RUN_VARIABLE])
    job, relocation, paths, parent = pickle.loads((folder / "job").read_bytes())
    sys.path[:] = paths
    os.environ["PYTHONPATH"] = os.pathsep.join(paths)
    arguments = psutil.Process(parent), folder, name
    threading.Thread(target=_watch_command, args=arguments, daemon=True).start()
    if isinstance(job.app, Scripts):  # a script may prepare Ray for Flower
        set_handlers(
            init=lambda *args, **kwargs: None,
            available_resources=_list_resources,
            cluster_resources=_list_resources,
        )
    if name == "server":
        record = ServerProcess(job, folder, relocation).run()
        _publish_imports(folder, name)
        publish(folder / "record", pickle.dumps(record))
        if record.error:  # wait to be killed, or exit handlers bury the app's output
            threading.Event().wait()
    else:
        index = job.name_client_processes().index(name)
        try:
            ClientProcess(job, folder, index).run(relocation)
        finally:  # a script may call ``sys.exit``
            _publish_imports(folder, name)


def _publish_imports(folder: Path, name: str) -> None:
    """List the imported files that belong neither to Python nor to a library."""
    libraries = [sysconfig.get_path("stdlib"), *site.getsitepackages()]
    libraries.append(site.getusersitepackages())
    # Plain attribute access would load lazy modules.
    files = (getattr_static(x, "__file__", None) for x in sys.modules.copy().values())
    paths = [
        Path(os.path.normpath(file))
        for file in files
        if isinstance(file, str)
        and os.path.isabs(file)
        and not file.startswith(tuple(path + os.sep for path in libraries))
    ]
    publish(folder / f"{name}.imports", pickle.dumps(paths))


def _list_resources() -> dict[str, float]:
    return {"CPU": float(os.cpu_count() or 1)}


def _watch_command(command: psutil.Process, folder: Path, name: str) -> None:
    """Write the main thread's stack on request, and do not outlive a killed command."""
    question = folder / f"{name}.question"
    with suppress(psutil.NoSuchProcess):
        while command.is_running() and command.status() != psutil.STATUS_ZOMBIE:
            time.sleep(_POLL_SECONDS)
            if question.exists():
                question.unlink()
                frame = sys._current_frames().get(threading.main_thread().ident or 0)
                stack = list(traceback.walk_stack(frame))[:-1]  # without ``python -c``
                text = "".join(extract_frames(reversed(stack)).format())
                publish(folder / f"{name}.stack", text.encode(errors="replace"))
    for descendant in psutil.Process().children(recursive=True):
        with suppress(psutil.Error):
            descendant.kill()
    kill_process_group(os.getpid())
    os._exit(1)
