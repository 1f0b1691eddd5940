"""Interrupted, repeated and redirected downloads, from a server on this machine."""

import gzip
import hashlib
import os
import random
import shutil
import socket
import ssl
import subprocess
import sys
import threading
from contextlib import contextmanager, suppress
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import chain, repeat
from types import SimpleNamespace

import pytest
import requests

from simulations.data.download import RemoteFile, download_file
from simulations.errors import SimulationError
from tests.support.platforms import posix_only

SIZE = 200_000
CONTENT = random.Random(0).randbytes(SIZE)
needs_openssl = posix_only("the certificate is made by the command openssl")


class Handler(BaseHTTPRequestHandler):
    """Gives the server's next answer, and counts the requests."""

    def do_GET(self):
        self.server.num_requests += 1
        with suppress(OSError):
            next(self.server.answers)(self)

    def log_message(self, *_):
        """Log nothing, since the tests read stderr."""


def send(handler, *, content=CONTENT, end=None, headers=None, stalls=False):
    """Send the content up to `end`."""
    handler.send_response(200)
    for name, value in ({"Content-Length": len(content)} | (headers or {})).items():
        if value is not None:
            handler.send_header(name, value)
    handler.end_headers()
    handler.wfile.write(content[:end])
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
        server.answers, server.num_requests = chain(answers, repeat(answers[-1])), 0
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
    monkeypatch.setattr("pooch.core.time", SimpleNamespace(sleep=lambda _: None))

    def download(*addresses, check=None):
        md5 = None if check else hashlib.md5(CONTENT).hexdigest()
        file = RemoteFile(addresses, md5, check)
        try:
            download_file(file, tmp_path)
        except SimulationError:
            assert not list(tmp_path.iterdir())
            raise
        assert [path.read_bytes() for path in tmp_path.iterdir()] == [CONTENT]

    return download


RECOVERIES = {
    "three cuts": [CUT, answer(end=70_000), answer(end=-1)],
    "too many requests": [fail(429), CUT, fail(429)],
    "server errors": [fail(503), CUT, fail(500)],
    "no answer": [hang_up, CUT, hang_up],
    "another file": [answer(content=bytes(SIZE))],
    "a cut between chunks": [send_one_chunk(1000)],
    "a cut without Content-Length": [answer(end=1000, headers=NO_LENGTH)],
    "a redirect": [CUT, redirect("/moved")],
}


def check_content(path):
    if path.read_bytes() != CONTENT:
        raise SimulationError("expected the content, found other bytes.")


@pytest.mark.parametrize("check", [None, check_content])
@pytest.mark.parametrize("name", RECOVERIES)
def test_a_failed_download_starts_again(name, check, download):
    with serve(*RECOVERIES[name], send) as server:
        download(server.address, check=check)
    assert server.num_requests == len(RECOVERIES[name]) + 1


def test_a_download_starts_again_after_a_timeout(download, monkeypatch):
    monkeypatch.setattr("simulations.data.transfer._TIMEOUT_SECONDS", 1.0)
    defaults = []

    def finish(handler):
        defaults.append(socket.getdefaulttimeout())
        send(handler)

    with serve(stall, answer(end=1000, stalls=True), finish) as server:
        download(server.address)
    assert server.num_requests == 3
    assert defaults == [None]


@pytest.mark.parametrize(
    ("reply", "num_requests", "reason"),
    [
        (fail(503), 4, "503"),
        (fail(408), 4, "408"),
        (fail(404), 1, "404"),
        (fail(403), 1, "403"),
        (CUT, 4, "1000 bytes read, 199000 more expected"),
        (answer(content=b"page"), 4, "MD5 hash .* does not match"),
        (redirect("ftp://127.0.0.1/file"), 1, "expected a redirect to HTTPS"),
    ],
)
def test_only_temporary_failures_are_retried(reply, num_requests, reason, download):
    with serve(reply) as server, pytest.raises(SimulationError, match=reason):
        download(server.address)
    assert server.num_requests == num_requests


def test_the_mirror_after_an_unreachable_one_is_used(download):
    with socket.socket() as closed, serve(send) as server:
        closed.bind(("127.0.0.1", 0))
        download(f"http://127.0.0.1:{closed.getsockname()[1]}/file", server.address)
    assert server.num_requests == 1


def test_an_archive_that_is_labelled_as_encoded_stays_an_archive(tmp_path):
    archive = gzip.compress(CONTENT)
    with serve(answer(content=archive, headers={"Content-Encoding": "gzip"})) as server:
        file = RemoteFile([server.address], hashlib.md5(archive).hexdigest())
        download_file(file, tmp_path)
    assert (tmp_path / "file").read_bytes() == archive


@pytest.mark.parametrize("is_terminal", [True, False])
def test_only_a_terminal_shows_progress(is_terminal, download, capsys, monkeypatch):
    monkeypatch.setattr(sys.stderr, "isatty", lambda: is_terminal)
    with serve(send) as server:
        download(server.address)
    shown = capsys.readouterr()
    assert not shown.out
    assert ("200k/200k" in shown.err) == ("\r" in shown.err) == is_terminal


def test_a_download_needs_no_stderr(download, monkeypatch):
    monkeypatch.setattr(sys, "stderr", None)
    with serve(CUT, send) as server:
        download(server.address)
    assert server.num_requests == 2


@posix_only("Windows has no umask")
def test_other_users_of_a_cache_can_read_a_download(download, tmp_path):
    umask = os.umask(0o022)
    try:
        with serve(send) as server:
            download(server.address)
    finally:
        os.umask(umask)
    assert (tmp_path / "file").stat().st_mode & 0o777 == 0o644


@needs_openssl
def test_retries_stay_on_https(download, trusted):
    with serve(fail(503), CUT, send, certificate=trusted) as server:
        download(server.address)
    assert server.num_requests == 3


@needs_openssl
def test_a_redirect_may_add_encryption_but_not_remove_it(download, trusted):
    with (
        serve(send) as plain,
        serve(redirect(plain.address), certificate=trusted) as secure,
        pytest.raises(SimulationError, match=f"HTTPS, found one to {plain.address}"),
    ):
        download(secure.address)
    assert not plain.num_requests
    with (
        serve(send, certificate=trusted) as secure,
        serve(redirect(secure.address)) as plain,
    ):
        download(plain.address)


@needs_openssl
@pytest.mark.parametrize("variable", ["SSL_CERT_DIR", "SSL_CERT_FILE"])
def test_either_variable_can_name_the_certificate(
    variable, download, certificate, tmp_path_factory, monkeypatch
):
    folder = tmp_path_factory.mktemp("trusted")
    monkeypatch.setenv("SSL_CERT_DIR", str(folder))
    monkeypatch.setenv("SSL_CERT_FILE", requests.certs.where())
    if variable == "SSL_CERT_FILE":
        monkeypatch.setenv(variable, str(certificate))
    else:
        command = ["openssl", "x509", "-noout", "-hash", "-in", certificate]
        name = subprocess.check_output(command, text=True).strip()
        shutil.copy(certificate, folder / f"{name}.0")
    with serve(send, certificate=certificate) as server:
        download(server.address)
    assert server.num_requests == 1


@needs_openssl
def test_an_untrusted_certificate_is_refused(download, certificate):
    with (
        serve(send, certificate=certificate) as server,
        pytest.raises(SimulationError, match="CERTIFICATE_VERIFY_FAILED"),
    ):
        download(server.address)
