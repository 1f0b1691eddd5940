"""Pytest plugin that fails a test if one of its processes contacts another host."""

import os
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.loopback_only.sitecustomize import LOG_VARIABLE, guard_environment

_LOG = pytest.StashKey[Path]()
#: A proxy on this machine would relay requests, and uv is native code.
_OFFLINE = {"no_proxy": "*", "NO_PROXY": "*", "UV_OFFLINE": "1"}


def pytest_configure(config: pytest.Config) -> None:
    """Activate the guard before any test module is imported."""
    config.addinivalue_line(
        "markers", "network: downloads a model or queries the package index"
    )
    descriptor, name = tempfile.mkstemp(prefix="refused-hosts-")
    os.close(descriptor)
    config.stash[_LOG] = Path(name)
    config.add_cleanup(Path(name).unlink)
    os.environ[LOG_VARIABLE] = name
    os.environ.update(FLWR_TELEMETRY_ENABLED="0", FLWR_DISABLE_UPDATE_CHECK="1")
    os.environ.update(guard_environment(os.environ))  # also for multiprocessing


@pytest.fixture(autouse=True)
def _fail_on_refused_hosts(request: pytest.FixtureRequest) -> Iterator[None]:
    """Report the refusals since the last test; lift the guard for marked tests."""
    is_exempt = request.node.get_closest_marker("network")
    with pytest.MonkeyPatch.context() as patch:
        for name, value in ({LOG_VARIABLE: ""} if is_exempt else _OFFLINE).items():
            patch.setenv(name, value)
        yield
    log = request.config.stash[_LOG]
    if refused := log.read_text("utf-8"):
        log.write_text("", "utf-8")
        pytest.fail(
            f"expected no contact with other hosts, found:\n{refused}Keep the test on "
            "this machine, or mark it `network` if it must download a model.",
            pytrace=False,
        )
