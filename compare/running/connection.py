"""Connects the server's process with those of its clients, on a fresh loopback port.

Both ends prove that they know the job's secret before they unpickle anything.
"""

import pickle
import socket
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from multiprocessing import AuthenticationError
from multiprocessing.connection import Client, Listener
from pathlib import Path
from typing import Any, cast

from flwr.app import Context, Message
from flwr.clientapp import ClientApp

from fl_lowrank.tools.testing.faults import Fault
from fl_lowrank.tools.testing.node import call_client
from fl_lowrank.tools.testing.transport import become_server, from_bytes, to_bytes

from ..record import AppError, Call, RunRecord
from .client import Clients
from .guard import abort_run, publish
from .job import Job
from .recorder import Recorder

#: The status of a run whose server waits for a process.
WAITING = "waiting for {}"
_HOST = "127.0.0.1"
_POLL_SECONDS = 0.05
#: How long a process may take to exit after it has closed its connection.
_EXIT_SECONDS = 5.0


@dataclass(frozen=True)
class Task:
    """A serialized message for a client."""

    call: Call
    message: bytes
    context: Context


@dataclass(frozen=True)
class Answer:
    """A serialized reply, and what its process has observed since the last one."""

    reply: bytes
    context: Context
    duration: float
    observed: RunRecord


class Channel:
    """Sends objects over an authenticated connection."""

    def __init__(self, connection: Any) -> None:
        self._connection = connection
        stream = socket.socket(fileno=connection.fileno())
        stream.setblocking(True)  # the app may have set a default timeout
        stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        stream.detach()

    def send(self, value: object) -> None:
        """Send an object."""
        self._connection.send_bytes(pickle.dumps(value))

    def receive(self) -> Any:
        """Wait for the next object."""
        return pickle.loads(self._connection.recv_bytes())


class RemoteClients:
    """The server's end: passes each call to the process of its client."""

    def __init__(self, job: Job, folder: Path, recorder: Recorder) -> None:
        self._names = job.name_client_processes()
        self._port_file = folder / "port"
        self._recorder = recorder
        self._channels: dict[int, Channel] = {}
        self._listener = Listener(
            (_HOST, 0), backlog=socket.SOMAXCONN, authkey=job.secret
        )

    def connect(self) -> None:
        """Let the clients start, and wait until all have connected."""
        if not self._port_file.exists():
            publish(self._port_file, str(self._listener.address[1]).encode())
        for awaited, name in enumerate(self._names):
            self._recorder.on_status(WAITING.format(name))
            while awaited not in self._channels:
                with suppress(AuthenticationError, ConnectionError, EOFError):
                    self._accept()
        self._recorder.on_status("starting the server")

    def _accept(self) -> None:
        channel = Channel(self._listener.accept())
        index = channel.receive()
        if self._channels.setdefault(index, channel) is not channel:
            raise AppError(
                f"expected one client in the process of {self._names[index]}, found "
                "several; give each client its own --client"
            )

    def disconnect(self) -> None:
        """Tell the clients that the server has finished."""
        while self._channels:
            with suppress(OSError):
                self._channels.popitem()[1].send(None)

    def ask(self, request: object, client: int = 0) -> Any:
        """Send a request to a client's process, and wait for the answer."""
        index = client if len(self._names) > 1 else 0
        try:
            self._channels[index].send(request)
            return self._channels[index].receive()
        except EOFError, OSError:
            # The command reports a crash better, with its exit code and output.
            time.sleep(_EXIT_SECONDS)
            abort_run(f"{self._names[index]} ended before the server had finished")
            raise

    def __call__(self, call: Call, message: Message, context: Context) -> Message:
        """Return a client's reply, and add its observations to the record."""
        with self._recorder.charge("app"):
            answer: Answer = self.ask(
                Task(call, to_bytes(message), context), call.client
            )
            reply = from_bytes(answer.reply)
        context.state = answer.context.state
        call.duration = answer.duration
        record = self._recorder.record
        for account, seconds in answer.observed.seconds.items():
            record.seconds[account] += seconds
        record.warnings += answer.observed.warnings
        record.client_errors += answer.observed.client_errors
        record.has_mod |= answer.observed.has_mod
        return reply


def wait_for_server(folder: Path) -> int:
    """Wait until the server is ready for clients, and return its port."""
    while not (folder / "port").exists():
        time.sleep(_POLL_SECONDS)
    return int((folder / "port").read_text())


def serve_requests(
    port: int, job: Job, index: int, answer: Callable[[Any], object]
) -> None:
    """Connect to the server, and answer its requests until it disconnects."""
    try:
        channel = Channel(Client((_HOST, port), authkey=job.secret))
    except EOFError, ConnectionError:  # a script reconnects after the server's end
        raise SystemExit from None
    channel.send(index)
    while True:
        try:
            request = channel.receive()
        except EOFError, ConnectionError:  # the command reports the server's crash
            raise SystemExit from None
        if request is None:
            return
        channel.send(answer(request))


def answer_task(
    clients: Clients, recorder: Recorder, task: Task, *, raise_errors: bool = False
) -> Answer:
    """Run a task in the client's process; by default an error becomes the reply."""
    become_server(task.context.run_id)  # Flower builds no message without an identity
    node = task.context.node_id
    contexts = {node: task.context}
    app = cast(ClientApp, partial(clients, task.call))
    request = from_bytes(task.message)
    reply = call_client(
        app, contexts, request, Fault(), lambda event: None, raise_errors=raise_errors
    )
    assert reply is not None, "only an injected fault leaves no reply"
    record = recorder.record
    observed = replace(record)
    record.seconds = dict.fromkeys(record.seconds, 0.0)
    record.warnings = []
    record.client_errors = []
    return Answer(to_bytes(reply), contexts[node], task.call.duration, observed)
