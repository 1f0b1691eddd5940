"""A TCP relay that counts the payload bytes on a node's sockets."""

import math
import socket
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from queue import SimpleQueue
from types import TracebackType

from tests.deployment.traffic import Traffic


@dataclass(frozen=True)
class Link:
    """The round-trip time of a simulated link, and its bandwidths in Mbit/s."""

    trip_seconds: float = 0.0
    mbit_up: float = math.inf
    mbit_down: float = math.inf


LOOPBACK = Link()
#: Seconds of data that wait before a limited link. Further data stay with the sender.
_QUEUE_SECONDS = 0.1


def _create_socket(mbit: float) -> socket.socket:
    """Return a socket whose peer, if limited to ``mbit``, notices the slow link.

    With the loopback's large segments, the peer's send buffer would take several
    megabytes at once. With these, it grows to about one.
    """
    end = socket.socket()
    if math.isfinite(mbit):
        end.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 32768)
        end.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 1400)
    return end


@dataclass
class HttpRequest:
    """One request and its response, with headers; times are from the monotonic clock.

    HTTP/1.1 sends nothing more on a connection until the response has arrived, so a new
    request begins whenever data goes up after data has come down.
    """

    path: str
    begin: float
    up: int = 0
    down: int = 0
    end: float = 0.0


class Relay:
    """Listens on a free port of the loopback and connects to another one.

    Parameters
    ----------
    target : int
        The port to relay to.
    link : Link
        The simulated link, which all connections share.

    Attributes
    ----------
    port : int
        The port on which the relay listens.
    requests : list of HttpRequest
        In the order in which they began. With TLS they have no paths.
    """

    def __init__(self, target: int, link: Link = LOOPBACK) -> None:
        self._up = 0
        self._down = 0
        self._target = target
        self._delay = link.trip_seconds / 2
        self._mbits = {"up": link.mbit_up, "down": link.mbit_down}
        self._idle_at = dict.fromkeys(self._mbits, 0.0)
        self._listener = _create_socket(link.mbit_up)
        self._listener.bind(("127.0.0.1", 0))
        self._listener.listen()
        self.port: int = self._listener.getsockname()[1]
        self.requests: list[HttpRequest] = []
        self._sockets: set[socket.socket] = set()
        self._closed = False
        self._threads: list[threading.Thread] = []
        self._lock = threading.Lock()

    def __enter__(self) -> Relay:
        self._start(self._accept)
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._closed = True
        with suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)  # wakes the thread that accepts
        for end in list(self._sockets):
            with suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)
        for thread in self._threads:
            thread.join()
        self._listener.close()

    def traffic(self) -> Traffic:
        """Return the bytes relayed so far, without TCP and IP headers."""
        with self._lock:
            return Traffic(self._up, self._down, time.monotonic())

    def _start(self, work: Callable[..., None], *arguments: object) -> threading.Thread:
        thread = threading.Thread(target=work, args=arguments, daemon=True)
        self._threads.append(thread)
        thread.start()
        return thread

    def _accept(self) -> None:
        while not self._closed:
            try:
                near, _ = self._listener.accept()
            except OSError:
                return
            self._start(self._serve, near)

    def _serve(self, near: socket.socket) -> None:
        """Relay one connection in both directions, until both have closed."""
        time.sleep(2 * self._delay)  # the handshake
        with near, _create_socket(self._mbits["down"]) as far, suppress(OSError):
            far.connect(("127.0.0.1", self._target))
            for end in (near, far):
                end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self._sockets |= {near, far}
            last: list[HttpRequest] = []
            back = self._start(self._pump, far, near, "down", last)
            self._pump(near, far, "up", last)
            back.join()
            self._sockets -= {near, far}

    def _pump(
        self,
        source: socket.socket,
        sink: socket.socket,
        direction: str,
        last: list[HttpRequest],
    ) -> None:
        """Forward incoming data, each chunk after its transfer time and the latency."""
        count = self._count_uplink if direction == "up" else self._count_downlink
        queue: SimpleQueue[tuple[float, bytes]] = SimpleQueue()
        writer = self._start(self._write, queue, sink)
        with suppress(OSError):
            while data := source.recv(1 << 16):
                with self._lock:
                    count(data, last)
                    sent_at = max(self._idle_at[direction], time.monotonic())
                    sent_at += 8e-6 * len(data) / self._mbits[direction]
                    self._idle_at[direction] = sent_at
                queue.put((sent_at + self._delay, data))
                time.sleep(max(sent_at - _QUEUE_SECONDS - time.monotonic(), 0.0))
        queue.put((0.0, b""))
        writer.join()

    def _write(
        self, queue: SimpleQueue[tuple[float, bytes]], sink: socket.socket
    ) -> None:
        with suppress(OSError):
            while (item := queue.get())[1]:
                time.sleep(max(item[0] - time.monotonic(), 0.0))
                sink.sendall(item[1])
        with suppress(OSError):
            sink.shutdown(socket.SHUT_WR)

    def _count_uplink(self, data: bytes, last: list[HttpRequest]) -> None:
        self._up += len(data)
        if not last or last[0].down:
            _, _, rest = data.partition(b" ")
            path = rest[:100].partition(b" ")[0].decode("latin-1")
            last[:] = [HttpRequest(path, time.monotonic())]
            self.requests += last
        last[0].up += len(data)

    def _count_downlink(self, data: bytes, last: list[HttpRequest]) -> None:
        self._down += len(data)
        if last:
            last[0].down += len(data)
            last[0].end = time.monotonic()
