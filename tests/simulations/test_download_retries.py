"""Interrupted, continued and redirected downloads, from a server on this machine."""

from __future__ import annotations

import hashlib
import random
import socket
import ssl
import subprocess
import threading
from contextlib import contextmanager, suppress
from email.utils import formatdate
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import chain, repeat
from types import SimpleNamespace

import pytest

from simulations.data import transfer
from simulations.data.download import RemoteFile, download_file
from simulations.errors import SimulationError
from tests.support.platforms import posix_only

SIZE = 200_000
CONTENT = random.Random(0).randbytes(SIZE)
needs_openssl = posix_only("the certificate is made by the command openssl")


class Handler(BaseHTTPRequestHandler):
    """Gives the server's next answer, and records the offset that was asked for."""

    def do_GET(self):
        self.offset = int(self.headers.get("Range", "0").strip("bytes=-"))
        self.server.offsets.append(self.offset)
        with suppress(OSError):
            next(self.server.answers)(self)

    def log_message(self, *_):
        """Log nothing, since the tests read stderr."""


def send(handler, *, content=CONTENT, end=None, start=None, headers=None, stalls=False):
    """Send the content from the requested offset, or from `start`, up to `end`."""
    start = handler.offset if start is None else start
    if start >= len(content):
        handler.send_error(416)
        return
    handler.send_response(206 if start else 200)
    usual = {"Content-Length": len(content) - start}
    if start:
        usual["Content-Range"] = f"bytes {start}-{len(content) - 1}/{len(content)}"
    for name, value in (usual | (headers or {})).items():
        if value is not None:
            handler.send_header(name, value)
    handler.end_headers()
    handler.wfile.write(content[start:end])
    if stalls:
        stall(handler)


def answer(**options):
    return partial(send, **options)


def stall(handler):
    handler.rfile.read()  # until the client gives up


def hang_up(handler):
    """Close the connection without an answer."""


def fail(code):
    return lambda handler: handler.send_error(code)


def redirect(address):
    def send_redirect(handler):
        handler.send_response(302)
        handler.send_header("Location", address)
        handler.end_headers()

    return send_redirect


def send_one_chunk(size):
    """Send a chunk of the content, but not the mark for the last chunk."""
    chunk = b"%x\r\n%b\r\n" % (size, CONTENT[:size])
    headers = {"Content-Length": None, "Transfer-Encoding": "chunked"}
    return answer(content=chunk, headers=headers)


CUT = answer(end=1000)
NO_LENGTH = {"Content-Length": None}


@contextmanager
def serve(*answers, certificate=None):
    """Give these answers in turn, and then repeat the last one."""
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.answers, server.offsets = chain(answers, repeat(answers[-1])), []
        scheme = "https" if certificate else "http"
        server.address = f"{scheme}://127.0.0.1:{server.server_port}/file"
        if certificate:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(certificate)
            server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, args=[0.002]).start()
        try:
            yield server
        finally:
            server.shutdown()


@pytest.fixture(scope="module")
def certificate(tmp_path_factory):
    path = tmp_path_factory.mktemp("tls") / "server.pem"
    command = (
        "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes "
        "-days 1 -subj /CN=local -addext subjectAltName=IP:127.0.0.1 -keyout -"
    )
    done = subprocess.run(command.split(), check=True, capture_output=True)
    path.write_bytes(done.stdout)
    return path


@pytest.fixture
def trusted(certificate, monkeypatch):
    monkeypatch.setenv("SSL_CERT_FILE", str(certificate))
    return certificate


@pytest.fixture
def download(tmp_path, monkeypatch):
    """Return a function that downloads from mirrors, and checks what it leaves."""
    monkeypatch.setattr(transfer, "_PAUSE_SECONDS", [0] * len(transfer._PAUSE_SECONDS))

    def download(*addresses):
        file = RemoteFile(addresses, hashlib.md5(CONTENT).hexdigest())
        try:
            download_file(file, tmp_path)
        except SimulationError:
            assert not list(tmp_path.iterdir())
            raise
        assert [path.read_bytes() for path in tmp_path.iterdir()] == [CONTENT]

    return download


RECOVERIES = {
    "three cuts": ([CUT, answer(end=70_000), answer(end=-1)], [1000, 70_000, SIZE - 1]),
    "many cuts": ([answer(end=end) for end in range(1, 9)], list(range(1, 9))),
    "too many requests": ([fail(429), CUT, fail(429)], [0, 1000, 1000]),
    "Range is ignored": ([CUT, answer(start=0, end=50), answer(start=0)], [1000, 50]),
    "server errors": ([fail(503), CUT, fail(500)], [0, 1000, 1000]),
    "no answer": ([hang_up, CUT, hang_up], [0, 1000, 1000]),
    "an earlier range": ([CUT, answer(start=400)], [1000]),
    "a later range": ([CUT, answer(start=1001)], [1000, 0]),
    "no Content-Range": ([CUT, answer(headers={"Content-Range": None})], [1000, 0]),
    "a malformed range": ([CUT, answer(headers={"Content-Range": "x"})], [1000, 0]),
    "a range of unknown total": (
        [CUT, answer(headers={"Content-Range": f"bytes 1000-{SIZE - 1}/*"})],
        [1000],
    ),
    "a short range": (
        [CUT, answer(end=3000, headers={"Content-Length": 2000})],
        [1000, 3000],
    ),
    "another file's range": ([CUT, answer(content=bytes(SIZE))], [1000, 0]),
    "416 for a part": ([CUT, fail(416)], [1000, 0]),
    "416 for the whole file": ([send_one_chunk(SIZE)], [SIZE]),
    "a cut between chunks": ([send_one_chunk(1000)], [1000]),
    "no Content-Length": ([answer(headers=NO_LENGTH)], []),
    "a cut without Content-Length": ([answer(end=1000, headers=NO_LENGTH)], [1000]),
    "a redirect": ([CUT, redirect("/moved")], [1000, 1000]),
}


@pytest.mark.parametrize("name", RECOVERIES)
def test_a_download_continues_with_the_missing_bytes(name, download):
    answers, later_offsets = RECOVERIES[name]
    with serve(*answers, send) as server:
        download(server.address)
    assert server.offsets == [0, *later_offsets]


@pytest.mark.ci
def test_a_download_continues_after_a_timeout(download, monkeypatch):
    monkeypatch.setattr(transfer, "_TIMEOUT_SECONDS", 1.0)
    defaults = []

    def finish(handler):
        defaults.append(socket.getdefaulttimeout())
        send(handler)

    with serve(stall, answer(end=1000, stalls=True), finish) as server:
        download(server.address)
    assert server.offsets == [0, 0, 1000]
    assert defaults == [None]


@pytest.mark.parametrize(
    ("reply", "num_requests", "reason"),
    [
        (fail(503), 4, "503"),
        (fail(429), 4, "429"),
        # The first answer of these two has made the file grow, and so does not count.
        (answer(start=0, end=1000), 5, "expected 200,000 bytes, found .* after 1,000"),
        (answer(content=b"page", headers=NO_LENGTH), 5, "expected a file with MD5"),
        (answer(content=b"page"), 1, "found 4 bytes with another checksum"),
        (fail(404), 1, "404"),
        (fail(416), 1, "416"),
        (answer(headers={"Content-Length": 10**12}), 1, "at most 1,000,000,000 bytes"),
        (redirect("ftp://127.0.0.1/file"), 1, "expected a redirect to HTTPS"),
    ],
)
def test_only_transient_failures_get_three_retries(
    reply, num_requests, reason, download
):
    with serve(reply) as server, pytest.raises(SimulationError, match=reason):
        download(server.address)
    assert len(server.offsets) == num_requests


def test_an_answer_without_a_length_cannot_fill_the_disk(download, monkeypatch):
    monkeypatch.setattr(transfer, "_MAX_BYTES", SIZE - 1)
    with (
        serve(answer(headers=NO_LENGTH)) as server,
        pytest.raises(SimulationError, match="at most 199,999 bytes"),
    ):
        download(server.address)


def test_an_unreachable_mirror_gets_no_retry(download, capsys):
    with socket.socket() as closed, serve(send) as server:
        closed.bind(("127.0.0.1", 0))
        download(f"http://127.0.0.1:{closed.getsockname()[1]}/file", server.address)
    assert "retry" not in capsys.readouterr().err


def test_progress_and_retries_are_shown_on_stderr(download, capsys):
    with serve(answer(end=50_000), fail(503), send) as server:
        download(server.address)
    shown = capsys.readouterr()
    assert not shown.out
    for text in "50.0/200.0 kB", "continuing", "retry 1 of 3", "200.0/200.0 kB":
        assert text in shown.err


@needs_openssl
def test_retries_stay_on_https(download, trusted):
    with serve(fail(503), CUT, send, certificate=trusted) as server:
        download(server.address)
    assert server.offsets == [0, 0, 1000]


@needs_openssl
def test_a_redirect_may_add_encryption_but_not_remove_it(download, trusted):
    with (
        serve(send) as plain,
        serve(redirect(plain.address), certificate=trusted) as secure,
        pytest.raises(SimulationError, match=f"HTTPS, found one to {plain.address}"),
    ):
        download(secure.address)
    assert not plain.offsets
    with (
        serve(send, certificate=trusted) as secure,
        serve(redirect(secure.address)) as plain,
    ):
        download(plain.address)


@needs_openssl
def test_an_untrusted_certificate_is_refused_at_once(download, certificate, capsys):
    with (
        serve(send, certificate=certificate) as server,
        pytest.raises(SimulationError, match="CERTIFICATE_VERIFY_FAILED"),
    ):
        download(server.address)
    assert "retry" not in capsys.readouterr().err


NOW = 1_800_000_000
PAUSES = {
    "seconds": ("30", 30),
    "a date": (formatdate(NOW + 45, usegmt=True), 45),
    "above the limit": ("3600", 120),
    "too many digits": ("9" * 5000, 120),
    "a past date": (formatdate(NOW - 45, usegmt=True), 0),
    "an impossible date": ("Mon, 04 Jan 99999 14:00:00 GMT", 0),
    "negative": ("-5", 0),
    "no number": ("nan", 0),
}


@pytest.mark.parametrize("name", PAUSES)
def test_a_retry_waits_as_long_as_the_server_asks(name, download, monkeypatch):
    header, seconds = PAUSES[name]
    pauses = []
    clock = SimpleNamespace(sleep=pauses.append, time=lambda: NOW)
    monkeypatch.setattr(transfer, "time", clock)

    def refuse(code, handler):
        handler.send_response(code)
        handler.send_header("Retry-After", header)
        handler.end_headers()

    with serve(partial(refuse, 429), partial(refuse, 503), fail(500), send) as server:
        download(server.address)
    assert pauses == [seconds, seconds, 0]
