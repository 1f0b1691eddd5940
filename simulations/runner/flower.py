"""Execute one run with ``flwr run`` and Ray, and determine whether it succeeded."""

import subprocess
import tempfile
import time
from pathlib import Path

from ..errors import SimulationError
from ..experiments import Run
from ..storage.results import LOG_NAME, RunFolder
from .app_folder import write_app
from .failures import (
    RayTimeoutError,
    check_ray,
    last_line,
    raise_recorded_error,
)
from .gpus import Placement, gpu_share
from .local import count_cores
from .processes import has_process
from .progress import OnRound, RunMonitor
from .superlink import CONNECTION, LocalSuperLink
from .toml_text import to_toml

_POLL_SECONDS = 0.2
_CHECK_SECONDS = 2.0
# The name of the ServerApp's process, and the grace period after it has exited.
SERVER_PROCESS = "flwr-simulation"
_GRACE_SECONDS = 6.0
_EXIT_TIMEOUT_SECONDS = 60.0


def run_with_flower(
    link: LocalSuperLink,
    run: Run,
    folder: Path,
    on_round: OnRound,
    placement: Placement,
) -> None:
    """Execute one run with Flower's simulation runtime.

    If Ray's startup times out, the run is retried once; nothing has been trained by
    then. `on_round` is called with each line of rounds.jsonl. Raises `SimulationError`,
    with the reason, if the run does not complete.
    """
    with tempfile.TemporaryDirectory(prefix="flr-app-") as temporary:
        app = write_app(Path(temporary), run.settings)
        try:
            _run_once(link, app, run, folder, on_round, placement)
        except RayTimeoutError:
            # Wait for the first ServerApp, or its exit would pass for the second's.
            end = time.monotonic() + _EXIT_TIMEOUT_SECONDS
            while time.monotonic() < end and has_process(link.mark, SERVER_PROCESS):
                time.sleep(_POLL_SECONDS)
            _run_once(link, app, run, folder, on_round, placement)


def _run_once(
    link: LocalSuperLink,
    app: Path,
    run: Run,
    folder: Path,
    on_round: OnRound,
    placement: Placement,
) -> None:
    log_path = folder / LOG_NAME
    begin = log_path.stat().st_size if log_path.exists() else 0
    federation: dict[str, float] = {
        "num-supernodes": run.num_clients,
        "client-resources-num-cpus": 1,
        "client-resources-num-gpus": gpu_share(placement.gpus_per_process),
    }
    if not link.ray_address:  # Ray would count all cores and GPUs of the machine
        # Flower starts an actor for each core that it is offered.
        federation["init-args-num-cpus"] = min(count_cores(), run.num_clients)
        federation["init-args-num-gpus"] = placement.num_gpus
    process = link.start_flwr(
        "run",
        str(app),
        CONNECTION,
        "--stream",
        "--federation-config",
        to_toml(federation),
        log_path=log_path,
    )
    _watch(link, process, RunMonitor(folder, on_round))
    check_ray(log_path, begin)
    share = placement.gpus_per_process
    larger = f"--num-gpus-per-client {min(2 * share, 1.0):.2g}" if share < 1 else ""
    raise_recorded_error(folder, larger)
    if process.returncode != 0:
        raise SimulationError(
            f"flwr run failed: {last_line(log_path)} (see {log_path})."
        )
    status = link.last_run().get("status", "unknown")
    num_rounds = len(RunFolder(folder).read_rounds()) - 1
    if status != "finished:completed" or num_rounds != run.settings.num_rounds:
        raise SimulationError(
            f"the ServerApp ended after {max(num_rounds, 0)} of "
            f"{run.settings.num_rounds} rounds without giving a reason (status "
            f"{status!r}); its process may have been killed; see {log_path}."
        )


def _watch(
    link: LocalSuperLink, process: subprocess.Popen[bytes], monitor: RunMonitor
) -> None:
    server_seen = False
    last_check = server_alive_at = time.monotonic()
    while process.poll() is None:
        monitor.report()
        now = time.monotonic()
        if now - last_check > _CHECK_SECONDS:
            last_check = now
            if has_process(link.mark, SERVER_PROCESS):
                server_seen, server_alive_at = True, now
            # The log stream of a killed ServerApp would stay open for a minute.
            if server_seen and now - server_alive_at > _GRACE_SECONDS:
                process.terminate()
                process.wait()
                # The run's status, not this code, reports the outcome.
                process.returncode = 0
        if not link.is_alive():
            raise SimulationError(f"Flower's SuperLink died; see {link.log_path}.")
        time.sleep(_POLL_SECONDS)
    monitor.report()
