"""A SuperNode that sets its byte limits in its node config, on a real SuperLink."""

import re
from pathlib import Path

import pytest

from tests.deployment.federation import Federation, bundle_app
from tests.deployment.node import wait_for
from tests.support.sources import ROOT


@pytest.mark.timeout(1800)
def test_one_of_two_nodes_is_limited_by_its_node_config(tmp_path: Path) -> None:
    app = bundle_app(tmp_path / "app", ROOT / "tests/deployment/limited_app.py")
    with Federation(tmp_path, 2) as federation:
        limited = federation.nodes[1]
        limited.add_config("fl-lowrank-upload-limit=3000")
        limited.add_config("fl-lowrank-download-limit='4 KiB'")
        federation.start_nodes()
        federation.start_run(app, {})
        status = federation.wait_for_end()
    assert status == "finished:completed", federation.read_log()
    assert "1 of 2 clients were limited" in federation.read_log()
    assert "CompressionMod: round 3: sent" in limited.log_path.read_text("utf-8")


@pytest.mark.timeout(1800)
def test_an_excluded_node_returns_with_the_advised_limits(tmp_path: Path) -> None:
    app = bundle_app(tmp_path / "app", ROOT / "tests/deployment/excluded_app.py")
    too_low = "fl-lowrank-upload-limit=1000 fl-lowrank-download-limit=1000"
    with Federation(tmp_path, 2) as federation:
        node = federation.nodes[1]
        node.add_config(too_low)
        federation.start_nodes()
        federation.start_run(app, {})

        def read_advice() -> list[str]:
            log = node.log_path.read_text("utf-8")
            return re.findall(r"restart the node with (\S+ \S+=\d+)", log)

        wait_for(lambda: bool(read_advice()), "the node has been told its limits")
        node.restart_with(too_low, read_advice()[0])
        status = federation.wait_for_end()
    assert status == "finished:completed", federation.read_log()
