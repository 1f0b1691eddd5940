"""A SuperNode that sets its byte limits in its node config, on a real SuperLink."""

from pathlib import Path

import pytest

from tests.deployment.federation import Federation, bundle_app


@pytest.mark.slow(minutes=3)
@pytest.mark.timeout(1800)
def test_one_of_two_nodes_is_limited_by_its_node_config(tmp_path: Path) -> None:
    app = bundle_app(tmp_path / "app", Path(__file__).with_name("limited_app.py"))
    with Federation(tmp_path, 2) as federation:
        limited = federation.nodes[1]
        limited.add_config("fl-lowrank-upload-limit=3000")
        limited.add_config("fl-lowrank-download-limit='4 KiB'")
        federation.start_nodes()
        federation.start_run(app, {})
        status = federation.wait_for_end()
    assert status == "finished:completed", federation.read_log()
    assert "1 of 2 clients were limited" in federation.read_log()
