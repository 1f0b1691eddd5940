"""Releases with different protocols refuse each other; sampled runs resume cheaply."""

import re
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest

import fl_lowrank
from fl_lowrank.errors import ProtocolError
from fl_lowrank.wire.keys import PROTOCOL_VERSION
from tests.releases.changing_client import train_array
from tests.releases.federation import (
    Exchange,
    draw_model,
    run_legacy_server,
    run_message_server,
)
from tests.releases.mixed_sites import (
    ALL_SITES,
    COMMITS,
    LAST_PROTOCOL,
    LAST_RELEASE,
    NUM_ROUNDS,
    Sites,
    check_sampled_resume,
    list_warnings,
)
from tests.releases.peers import OldPeer, start_release

SERVERS = {"message": run_message_server, "legacy": run_legacy_server}
#: The settings that make the model's head personal.
PERSONAL = {"message": {"personal": ["a1"]}, "legacy": {"personal": -1}}
ADVICE = "install the same release on the server and all sites"


@pytest.fixture(scope="module")
def old(tmp_path_factory: pytest.TempPathFactory) -> Iterator[OldPeer]:
    commit = COMMITS[LAST_RELEASE]
    with start_release(commit, tmp_path_factory.mktemp("release")) as peer:
        yield peer


def count_models(exchanges: list[Exchange], site: int) -> int:
    """Count a site's messages that are large enough to hold the model."""
    sizes = [len(x.request) for x in exchanges if x.site == site]
    return sum(size > draw_model()["a0"].size // 8 for size in sizes)


def check_refused(exchanges: list[Exchange], site: int) -> None:
    """Check that a site was sent a model, but neither ran its app nor sent an array."""
    assert count_models(exchanges, site) > 0
    own = [x for x in exchanges if x.site == site]
    assert all(x.received is None for x in own)
    assert max(len(x.reply) for x in own) < draw_model()["a1"].nbytes // 2


def check_refusal_logged(
    caplog: pytest.LogCaptureFixture, release: str = LAST_RELEASE
) -> None:
    """Check that the log names the site's release, and both protocol versions."""
    text = next(text for text in list_warnings(caplog) if ADVICE in text)
    assert f"runs fl-lowrank {release}" in text
    protocols = map(int, re.findall(r"(?:version|found) (\d+)", text))
    assert sorted(protocols) == [LAST_PROTOCOL, PROTOCOL_VERSION]


@pytest.mark.parametrize("api", SERVERS)
def test_sites_refuse_an_old_server(
    api: str, old: OldPeer, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    sites = Sites(tmp_path, old, ())
    with pytest.raises(RuntimeError, match=f"(?s)ProtocolError.*{ADVICE}"):
        old.run_server(SERVERS[api], sites.deliver, PERSONAL[api], NUM_ROUNDS)
    for site in ALL_SITES:
        check_refused(sites.exchanges, site)
    check_refusal_logged(caplog, fl_lowrank.__version__)


@pytest.mark.parametrize("api", SERVERS)
def test_old_sites_refuse_the_server(
    api: str, old: OldPeer, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    sites = Sites(tmp_path, old, ALL_SITES)
    with pytest.raises(ProtocolError, match=ADVICE):
        SERVERS[api](sites.deliver, PERSONAL[api], NUM_ROUNDS)
    for site in ALL_SITES:
        check_refused(sites.exchanges, site)
    check_refusal_logged(caplog)


@pytest.mark.parametrize("is_private", [False, True])
@pytest.mark.parametrize("api", SERVERS)
def test_the_others_train_on_after_an_old_sites_first_refusal(
    api: str,
    is_private: bool,
    old: OldPeer,
    tmp_path: Path,
    caplog: pytest.LogCaptureFixture,
) -> None:
    sites = Sites(tmp_path, old, [0])
    final = SERVERS[api](sites.deliver, PERSONAL[api], NUM_ROUNDS, is_private)
    check_refused(sites.exchanges, 0)
    assert count_models(sites.exchanges, 0) == 1
    check_refusal_logged(caplog)

    initial = draw_model()
    step = train_array(initial["a0"]) - initial["a0"]
    num_steps = np.sum((final["a0"] - initial["a0"]) * step) / np.sum(step**2)
    # As in plain Flower, the legacy DP wrapper discards a round that has a failure.
    num_lost = int(is_private and api == "legacy")
    assert num_steps == pytest.approx(NUM_ROUNDS - num_lost, abs=0.25)
    np.testing.assert_allclose(final["a1"], initial["a1"], atol=1e-3)


@pytest.mark.parametrize("replays", [{}, {"replays": True}], ids=["default", "replays"])
def test_a_resumed_run_with_sampled_clients_sends_no_whole_model(
    replays, old, tmp_path, caplog
):
    check_sampled_resume(replays, old, tmp_path, caplog)


def test_a_sampled_run_resumes_through_the_migrations_since_0_23(
    tmp_path, tmp_path_factory, caplog
):
    with start_release(COMMITS["0.23"], tmp_path_factory.mktemp("release")) as peer:
        check_sampled_resume({}, peer, tmp_path, caplog)
