"""Clients train on links that need longer than Flower or the strategy waits."""

from pathlib import Path

import pytest

from tests.deployment import late_app
from tests.deployment.certificates import create_tls_options
from tests.deployment.counting_proxy import LOOPBACK, Link
from tests.deployment.federation import Federation, bundle_app
from tests.support.sources import ROOT

#: A message of 6 MB takes 96 s. Flower gives up on one object after about 30 s, and the
#: sender's socket buffer hides another 20 s.
MBIT = 0.5


@pytest.mark.timeout(1800)
@pytest.mark.parametrize(
    "link", [Link(mbit_up=MBIT), Link(mbit_down=MBIT)], ids=["uplink", "downlink"]
)
def test_a_round_completes_on_a_slow_link_with_tls(link: Link, tmp_path: Path) -> None:
    app = bundle_app(tmp_path / "app", ROOT / "tests/deployment/noise_app.py")
    tls = create_tls_options(tmp_path)
    with Federation(tmp_path, 1, network=link, **tls) as federation:
        federation.start_nodes()
        federation.start_run(app, {})
        status = federation.wait_for_end()
    assert status == "finished:completed", federation.read_log()
    traffic = federation.nodes[0].relay.traffic()
    assert min(traffic.up, traffic.down) > 5_000_000


@pytest.mark.timeout(1800)
def test_a_client_whose_first_round_exceeds_the_timeout_catches_up(
    tmp_path: Path,
) -> None:
    """The first model takes over two timeouts to reach the slow client.

    The second message therefore waits beyond its deadline. Updates of rank 1 keep an
    ordinary transfer to a few seconds, which leaves most of the timeout to the
    processes of a busy machine.
    """
    settings = {
        **{"compressed": True, "num_weights": 1_000_000, "rank": 1},
        **{"timeout": 30, "num_rounds": 12, "max_full_rounds": 3},
    }
    source = Path(late_app.__file__)
    app = bundle_app(tmp_path / "app", source, settings=settings, with_library=False)
    with Federation(tmp_path, 2, network=[LOOPBACK, Link(mbit_down=0.1)]) as federation:
        federation.start_nodes()
        federation.start_run(app, {})
        status = federation.wait_for_end()
    assert status == "finished:completed", federation.read_log()
    entries = federation.results.read_rounds()
    rounds = [entry["round"] for entry in entries if late_app.SLOW in entry["clients"]]
    assert rounds == [entry["round"] for entry in entries[-3:]], federation.read_log()
    assert rounds[0] > 2, "the link was not slow enough"
