"""Large messages arrive over TLS on a link that needs longer than Flower waits."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.deployment.certificates import create_tls_options
from tests.deployment.counting_proxy import Link
from tests.deployment.federation import Federation, bundle_app

#: A message of 6 MB takes 96 s. Flower gives up on one object after about 30 s, and the
#: sender's socket buffer hides another 20 s.
MBIT = 0.5


@pytest.mark.slow(minutes=3)
@pytest.mark.timeout(1800)
@pytest.mark.parametrize(
    "link", [Link(mbit_up=MBIT), Link(mbit_down=MBIT)], ids=["uplink", "downlink"]
)
def test_a_round_completes_on_a_slow_link_with_tls(link: Link, tmp_path: Path) -> None:
    app = bundle_app(tmp_path / "app", Path(__file__).with_name("noise_app.py"))
    tls = create_tls_options(tmp_path)
    with Federation(tmp_path, 1, network=link, **tls) as federation:
        federation.start_nodes()
        federation.start_run(app, {})
        status = federation.wait_for_end()
    assert status == "finished:completed", federation.read_log()
    traffic = federation.nodes[0].relay.traffic()
    assert min(traffic.up, traffic.down) > 5_000_000
