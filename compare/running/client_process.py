"""The process of one client script, or of all simulated clients."""

import gc
import os
import pickle
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from flwr.app import Context, Message
from flwr.clientapp import ClientApp

from .app import App
from .connection import Answer, Task, answer_task, serve_requests, wait_for_server
from .failures import describe_error, read_logs
from .guard import set_handlers
from .job import Job
from .pairing import Pairing
from .seeds import seed_temporarily
from .workspace import Relocation


@dataclass(frozen=True)
class Surroundings:
    """What Ray's workers take over from the script that starts a simulation."""

    directory: str
    import_paths: list[str]
    environment: dict[str, str]
    pickled_initializer: bytes

    def adopt(self) -> None:
        """Apply them to this process."""
        os.chdir(self.directory)
        sys.path[:] = self.import_paths
        os.environ.update(self.environment)
        if initialize := pickle.loads(self.pickled_initializer):
            initialize()


class ClientProcess:
    """Runs clients apart from the server's global variables, as Flower does."""

    def __init__(self, job: Job, folder: Path, index: int) -> None:
        self._job = job
        self._folder = folder
        self._index = index
        # A client may read files that the server writes when it starts.
        self._port = wait_for_server(folder)
        self._pairing = Pairing(job.settings, job.seed, folder, job.pilot_folder)

    def run(self, relocation: Relocation) -> None:
        """Load the clients, and answer the server."""
        app = self._job.app
        # These contexts never end, since a script's threads may outlive this call.
        pairing = self._pairing.__enter__()
        pairing.enter_context(read_logs(pairing.record))
        pairing.enter_context(seed_temporarily(pairing.seed, "client", self._index))
        with self._abort_on_error():
            if isinstance(app, App):
                self._simulate(app.load(ClientApp, relocation))
            elif app.clients:
                start = self._start_client
                set_handlers(start_client=start, start_numpy_client=start)
                app.clients[self._index].execute(relocation)
            else:
                self._simulate(ClientApp())  # until the script sends its own

    def _simulate(self, app: ClientApp) -> None:
        def call_app(message: Message, context: Context) -> Message:
            return app(message, context)

        def answer(request: Task | Surroundings | bytes) -> Answer | None:
            nonlocal app
            if isinstance(request, Task):
                return answer_task(clients, self._pairing.recorder, request)
            if isinstance(request, Surroundings):
                request.adopt()
            else:
                app = pickle.loads(request)
            return None

        clients = self._pairing.wrap_clients(call_app, adds_mod=self._job.adds_mod)
        gc.freeze()  # collections over all modules would distort the CPU times
        serve_requests(self._port, self._job, self._index, answer)

    def _start_client(
        self, *, client_fn: Any = None, client: Any = None, **connection: Any
    ) -> None:
        """Replace Flower's ``start_client``; its address and TLS are ignored."""

        def get_client(context: Context) -> Any:
            return client.to_client()

        def call_app(message: Message, context: Context) -> Message:
            # Flower gives these clients no node config.
            own = Context(context.run_id, context.node_id, {}, context.state, {})
            return app(message, own)

        app = ClientApp(client_fn=client_fn or get_client)
        pairing = self._pairing
        adds_mod = self._job.adds_mod
        clients = pairing.wrap_clients(call_app, adds_mod=adds_mod, seeds_calls=False)
        answer = partial(answer_task, clients, pairing.recorder, raise_errors=True)
        gc.freeze()
        with self._abort_on_error():  # the script may catch errors, and try again
            serve_requests(self._port, self._job, self._index, answer)

    @contextmanager
    def _abort_on_error(self) -> Iterator[None]:
        """End the process after an exception; the command then shows its output."""
        try:
            yield
        except Exception as error:
            name = self._job.name_client_processes()[self._index]
            path = self._folder / f"{name}.traceback"
            path.write_text(describe_error(error), "utf-8", "replace")
            os._exit(1)
