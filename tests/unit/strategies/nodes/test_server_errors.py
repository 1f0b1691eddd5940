"""Flower's grid retries while the SuperLink's database is locked."""

from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from threading import Thread

import pytest

from fl_lowrank.flower.internals import HTTP_GRID_MODULE
from fl_lowrank.strategies.nodes import server_errors
from fl_lowrank.strategies.nodes.forwarding import ForwardingGrid
from fl_lowrank.strategies.nodes.server_errors import retry_on_server_errors
from tests.support.small_runs import logged


class SuperLink(BaseHTTPRequestHandler):
    """Responds with the queued HTTP errors, and then with an empty node list."""

    errors: list[int]

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["content-length"]))
        self.send_response(self.errors.pop(0) if self.errors else 200)
        self.send_header("content-type", "application/x-protobuf")
        self.send_header("content-length", "0")
        self.end_headers()

    def log_message(self, *args: object) -> None:
        """Suppress the request log."""


@pytest.fixture
def address() -> Iterator[str]:
    server = HTTPServer(("127.0.0.1", 0), SuperLink)
    thread = Thread(target=server.serve_forever)
    thread.start()
    yield f"127.0.0.1:{server.server_port}"
    server.shutdown()
    thread.join()
    server.server_close()


def test_http_500_is_retried_until_the_timeout(
    address: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    flower = pytest.importorskip(HTTP_GRID_MODULE).HttpGrid
    monkeypatch.setattr(server_errors, "_PAUSE_SECONDS", 0.01)
    grid = flower(address, insecure=True, token="any")
    for _ in range(2):  # two runs in one app
        retry_on_server_errors(ForwardingGrid(grid), 3600.0)
    SuperLink.errors = [500] * 3
    with logged() as lines:
        assert list(grid.get_nodes()) == []
    (line,) = lines  # logged only once
    assert "database" in line
    retry_on_server_errors(grid, 0.0)
    SuperLink.errors = [500] * 3
    with pytest.raises(Exception, match="500"):
        grid.get_nodes()
    assert len(SuperLink.errors) == 2
    grid.close()
