"""The guard that keeps tests from contacting other hosts.

The tests raise audit events themselves, so no request is made even if the guard fails.
"""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from simulations.data.download import cache_folder
from tests.loopback_only.sitecustomize import LOG_VARIABLE
from tests.support.sources import ROOT

OTHER = "host.invalid"
CONNECT = f"import sys; sys.audit('socket.connect', None, ({OTHER!r}, 80))"


@pytest.fixture
def log(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Redirect the refusals, which would otherwise fail the test."""
    assert os.environ[LOG_VARIABLE]
    monkeypatch.setenv(LOG_VARIABLE, str(tmp_path / "refused"))
    return tmp_path / "refused"


def events_of(host: str | bytes) -> list[tuple[object, ...]]:
    return [
        *((f"socket.{e}", None, (host, 80)) for e in ("connect", "sendto", "sendmsg")),
        *((f"socket.{e}", host) for e in ("gethostbyname", "gethostbyaddr")),
        ("socket.getaddrinfo", host, 80, 0, 0, 0),
        ("socket.getnameinfo", (host, 80)),
    ]


@pytest.mark.parametrize(
    "host", [OTHER, OTHER.encode(), "127.invalid", "203.0.113.1", "2001:db8::1"]
)
def test_other_hosts_are_refused_and_logged(host: str | bytes, log: Path) -> None:
    events = events_of(host)
    for event in events:
        with pytest.raises(ConnectionRefusedError, match="only this machine"):
            sys.audit(*event)
    found = [line.split()[0] for line in log.read_text("utf-8").splitlines()]
    assert found == [os.fsdecode(host)] * len(events)


def test_this_machine_is_allowed(log: Path) -> None:
    for host in ("localhost", "127.0.0.2", "::1", "::ffff:127.0.0.1", "0.0.0.0", ""):
        for event in events_of(host):
            sys.audit(*event)
    sys.audit("socket.connect", None, "/run/a.sock")
    sys.audit("socket.getaddrinfo", None, 80, 0, 0, 0)
    assert not log.exists()


@pytest.mark.parametrize("is_exempt", [False, True])
def test_no_test_may_download_a_dataset_from_another_host(
    is_exempt: bool, log: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    from torchvision.datasets.utils import USER_AGENT

    if is_exempt:
        monkeypatch.setenv(LOG_VARIABLE, "")
    headers = {"User-agent": USER_AGENT}
    sys.audit("urllib.Request", "http://127.0.0.1:8000/a9a", None, headers, "GET")
    sys.audit("urllib.Request", f"https://{OTHER}/model", None, {}, "GET")
    with pytest.raises(ConnectionRefusedError, match=OTHER):
        sys.audit("urllib.Request", f"https://{OTHER}/a9a", None, headers, "GET")
    assert log.exists() != is_exempt


def test_the_dataset_cache_is_empty(tmp_path_factory: pytest.TempPathFactory) -> None:
    assert cache_folder().is_relative_to(tmp_path_factory.getbasetemp())
    assert not list(cache_folder().glob("*"))


@pytest.mark.parametrize("inherits", [True, False])
def test_subprocesses_and_their_children_are_guarded(inherits: bool, log: Path) -> None:
    environment = None if inherits else {"SYSTEMROOT": os.getenv("SYSTEMROOT", "")}
    command = [sys.executable, "-c", CONNECT]
    code = f"import subprocess; subprocess.run({command}, env={environment}); {CONNECT}"
    done = subprocess.run(
        [sys.executable, "-c", code], env=environment, capture_output=True, text=True
    )
    assert done.stderr.count("ConnectionRefusedError: tests may contact") == 2
    assert log.read_text("utf-8").count(OTHER) == 2


def test_another_sitecustomize_still_runs(
    log: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "sitecustomize.py").write_text("print('customized')")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    done = subprocess.run(
        [sys.executable, "-c", CONNECT], capture_output=True, text=True
    )
    assert done.stdout == "customized\n"
    assert OTHER in log.read_text("utf-8")


def test_an_ignored_refusal_fails_the_test_unless_it_is_exempt(tmp_path: Path) -> None:
    tests = f"""
import contextlib, pytest

def test_ignores_the_error():
    with contextlib.suppress(OSError):
        {CONNECT}

@pytest.mark.network
def test_is_exempt():
    {CONNECT}

def test_contacts_nobody():
    pass
"""
    (tmp_path / "test_inner.py").write_text(tests)
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-p", "tests.loopback_only.plugin"],
        cwd=tmp_path,
        env=os.environ
        | {
            "PYTHONPATH": str(ROOT),
            "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
        },
        capture_output=True,
        text=True,
    )
    assert "ERROR test_inner.py::test_ignores_the_error" in done.stdout
    assert "3 passed, 1 error" in done.stdout
