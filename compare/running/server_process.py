"""The process of a run's server, which also records the run."""

import gc
import os
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from flwr.app import Context, Message
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp

from fl_lowrank.errors import CompressionError

from ..equal_bytes.pilot import NUM_ROUNDS
from ..record import AppError, Call, RunRecord
from .app import App, pickle_object
from .client import Clients
from .client_process import Surroundings
from .connection import RemoteClients
from .failures import (
    describe_error,
    explain_failure,
    is_normal_exit,
    is_raised_in,
    read_logs,
)
from .grid import PairedGrid
from .guard import set_handlers
from .job import Job
from .pairing import Pairing
from .scripts import Scripts
from .seeds import seed_temporarily
from .workspace import Relocation

#: The status of a run whose federation has ended.
AFTER_LAST_ROUND = "after the last round"


class ServerProcess:
    """Runs the server of a job. An exception becomes the error of its record."""

    def __init__(self, job: Job, folder: Path, relocation: Relocation) -> None:
        self._job = job
        self._folder = folder
        self._relocation = relocation
        self._pairing = Pairing(job.settings, job.seed, folder, job.pilot_folder)
        self._recorder = self._pairing.recorder
        self._record = self._pairing.record
        if job.pilot_folder:
            self._recorder.last_round = NUM_ROUNDS
        self._recorder.on_status = (folder / "status").write_text

    def run(self) -> RunRecord:
        """Run the server, with the clients in other processes."""
        app = self._job.app
        self._remote = RemoteClients(self._job, self._folder, self._recorder)
        with self._record_run():
            if isinstance(app, Scripts):
                set_handlers(
                    start_server=self._start_server,
                    start_simulation=self._start_simulation,
                    run_simulation=self._run_simulation,
                )
                app.server.execute(self._relocation)
            else:
                server = app.load(ServerApp, self._relocation)
                self._remote.connect()
                self._run_app(app, server, self._remote)
        if not self._record.error:  # also after ``sys.exit(0)``
            self._remote.disconnect()
        return self._record

    def run_with_clients(self, app: App) -> RunRecord:
        """Run the server, with the clients in this process."""
        with self._record_run():
            client = app.load(ClientApp, self._relocation)
            clients = self._pairing.wrap_clients(client, adds_mod=self._job.adds_mod)
            self._run_app(app, app.load(ServerApp, self._relocation), clients)
        return self._record

    @contextmanager
    def _record_run(self) -> Iterator[None]:
        record = self._record
        with self._pairing, read_logs(record):
            try:
                yield
            except (Exception, SystemExit) as error:
                self._keep_error(error)
        record.error = explain_failure(record)
        if not (record.error or record.has_wrapper or self._job.settings is None):
            record.error = (
                "nothing was compressed: expected a subclass of Flower's Server that "
                "calls its strategy, found a server that does not"
            )

    def _keep_error(self, error: BaseException) -> None:
        record = self._record
        if record.error or is_normal_exit(error):
            return
        text = f"{type(error).__name__}: {error}"
        is_late = self._recorder.has_ended and not isinstance(error, CompressionError)
        if is_late and self._job.excuses(text):
            record.late_error = text
            record.caught_exception = ""
        else:
            record.error = describe_error(error)

    def _may_stop_early(self, error: BaseException) -> bool:
        """Return whether a federation has succeeded if the script catches this error.

        A script that catches everything must not hide a crash that compression causes.
        """
        if isinstance(error, CompressionError) or not self._record.num_rounds:
            return False
        return (
            self._job.settings is None
            or type(error).__name__ == self._job.plain_exception
            or is_raised_in(error, self._relocation.copy)
        )

    @contextmanager
    def _open_grid(
        self, clients: Clients, num_clients: int, **options: Any
    ) -> Iterator[PairedGrid]:
        self._record.num_clients = num_clients
        self._record.num_federations += 1
        grid = PairedGrid(clients, num_clients, self._recorder, **options)
        gc.freeze()  # collections over all modules would distort the CPU times
        try:
            yield grid
            self._recorder.has_ended = True
        except (Exception, SystemExit) as error:
            if not self._may_stop_early(error):
                self._keep_error(error)
            elif not is_normal_exit(error):
                self._record.caught_exception = type(error).__name__
            raise
        finally:
            self._recorder.switch_account("app")
            self._recorder.on_status(AFTER_LAST_ROUND)

    def _run_app(self, app: App, server: ServerApp, clients: Clients) -> None:
        def move_paths(config: Mapping[str, Any]) -> dict[str, Any]:
            return {key: self._relocation.move(value) for key, value in config.items()}

        self._record.has_client_app = app.has_client_app
        options = {
            "run_config": move_paths(app.run_config),
            "node_configs": app.node_configs
            and list(map(move_paths, app.node_configs)),
        }
        with (
            self._open_grid(clients, app.num_clients, **options) as grid,
            seed_temporarily(
                self._job.seed, "server"
            ),  # also what the app has imported
        ):
            grid.run_app(self._wrap_server(server))

    def _wrap_server(self, server: ServerApp) -> ServerApp:
        return self._pairing.wrap_loop(server) if self._job.wraps_loop else server

    def _start_server(self, **arguments: Any) -> Any:
        """Replace Flower's ``start_server``; its address and TLS are ignored."""
        from .legacy import run_server

        self._record.has_client_app = False
        with self._open_grid(self._remote, self._job.num_client_scripts) as grid:
            if not self._job.num_client_scripts:
                raise AppError(
                    "expected clients for start_server, found none; add their command, "
                    'as in --client "client.py --id {id}" --clients 3'
                )
            self._remote.connect()
            history = run_server(grid, arguments)
        self._remote.disconnect()
        return history

    def _start_simulation(
        self, *, client_fn: Any, num_clients: int, **arguments: Any
    ) -> Any:
        """Replace Flower's ``start_simulation``."""
        from .legacy import run_server

        self._record.has_client_app = False
        initializer = (arguments.get("actor_kwargs") or {}).get("on_actor_init_fn")
        clients = self._send_clients(ClientApp(client_fn), num_clients, initializer)
        configs = [  # texts, unlike in Flower's other runtimes
            {"partition-id": str(index), "num-partitions": str(num_clients)}
            for index in range(num_clients)
        ]
        with self._open_grid(clients, num_clients, node_configs=configs) as grid:
            return run_server(grid, arguments)

    def _run_simulation(
        self,
        server_app: ServerApp,
        client_app: ClientApp,
        num_supernodes: int,
        *backend: Any,
        **options: Any,
    ) -> None:
        """Replace Flower's ``run_simulation``."""
        clients = self._send_clients(client_app, num_supernodes)
        with self._open_grid(clients, num_supernodes) as grid:
            grid.run_app(self._wrap_server(server_app))

    def _send_clients(
        self, app: ClientApp, num_clients: int, initializer: object = None
    ) -> Clients:
        """Move the clients of a simulation script to their process."""

        def answer(call: Call, message: Message, context: Context) -> Message:
            # As with Ray, each message meets a new copy of the script's variables.
            with self._recorder.charge("app"):
                self._remote.ask(pickle_object(app))
            return self._remote(call, message, context)

        job = self._job
        if job.num_client_scripts or job.app.num_clients not in (None, num_clients):
            raise AppError(
                "expected neither --client nor --clients, since the script simulates "
                f"its own {num_clients} clients; pass the script's arguments after --"
            )
        self._remote.connect()
        pickled = pickle_object(initializer)
        self._remote.ask(Surroundings(os.getcwd(), sys.path, dict(os.environ), pickled))
        self._remote.ask(pickle_object(app))  # imports precede the first timeout
        return answer
