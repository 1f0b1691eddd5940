"""Releases with different protocols refuse each other; sampled runs resume cheaply."""

import logging
import re
import threading
from collections.abc import Collection, Iterator
from pathlib import Path

import numpy as np
import pytest

import fl_lowrank
from fl_lowrank.errors import ProtocolError
from fl_lowrank.strategies.checkpoint.files import read_checkpoint
from fl_lowrank.wire.keys import PROTOCOL_VERSION
from tests.releases.changing_client import train_array
from tests.releases.federation import (
    NUM_SITES,
    Exchange,
    draw_model,
    exchange,
    run_legacy_server,
    run_message_server,
)
from tests.releases.peers import OldPeer, start_release

pytestmark = pytest.mark.ci

#: Release 0.22 is the last one whose default downlink stored replays.
COMMITS = {"0.22": "fe46292", "0.23": "874d9c6", "0.24": "7266d22", "0.25": "b158141"}
PROTOCOLS = {"0.23": 14, "0.24": 15, "0.25": 16}
#: The last release that speaks another protocol than this one.
LAST_RELEASE, LAST_PROTOCOL = max(
    item for item in PROTOCOLS.items() if item[1] != PROTOCOL_VERSION
)
SERVERS = {"message": run_message_server, "legacy": run_legacy_server}
#: The settings that make the model's head personal.
PERSONAL = {"message": {"personal": ["a1"]}, "legacy": {"personal": -1}}
ADVICE = "install the same release on the server and all sites"
ALL_SITES = range(NUM_SITES)
NUM_ROUNDS, NUM_SAMPLED = 4, 3


class Sites:
    """Answers messages, at some sites with an old release, and records them."""

    def __init__(self, folder: Path, old: OldPeer, old_sites: Collection[int]) -> None:
        self.exchanges: list[Exchange] = []
        self._folder, self._old, self._old_sites = folder, old, old_sites
        self._lock = threading.Lock()

    def deliver(self, site: int, method: str, data: bytes) -> bytes:
        arguments = self._folder, site, method, data
        with self._lock:  # servers may call clients from several threads
            if site in self._old_sites:
                self.exchanges.append(self._old.call(exchange, *arguments))
            else:
                self.exchanges.append(exchange(*arguments))
            return self.exchanges[-1].reply


@pytest.fixture(scope="module")
def old(tmp_path_factory: pytest.TempPathFactory) -> Iterator[OldPeer]:
    commit = COMMITS[LAST_RELEASE]
    with start_release(commit, tmp_path_factory.mktemp("release")) as peer:
        yield peer


def list_warnings(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [r.getMessage() for r in caplog.records if r.levelno >= logging.WARNING]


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


def list_delivery_kinds(path: Path) -> list[str]:
    """Return the keys of a checkpoint's deliveries, without the digests of models."""
    keys = read_checkpoint("Compressed", path, "book")["downlink"]["deliveries"]
    assert keys
    return [key.partition(" ")[2] for key in keys]


def check_sampled_resume(
    replays: dict[str, bool],
    old: OldPeer,
    tmp_path: Path,
    caplog: pytest.LogCaptureFixture,
) -> None:
    """Resume a release's run with sampled clients; none may get a whole model."""
    path = tmp_path / "run.ckpt"
    checkpoint = {"checkpoint": path}
    before, after = Sites(tmp_path, old, ALL_SITES), Sites(tmp_path, old, ())
    sampling = False, NUM_SAMPLED / NUM_SITES
    old.run_server(
        run_message_server, before.deliver, checkpoint, NUM_ROUNDS, *sampling
    )
    stored_kinds = list_delivery_kinds(path)
    settings = checkpoint | replays | {"resume": path}
    run_message_server(after.deliver, settings, NUM_ROUNDS + 3, *sampling)
    assert not list_warnings(caplog)

    earlier, later = ([x for x in s.exchanges if x.received] for s in (before, after))
    assert len(later) == 3 * 2 * NUM_SAMPLED
    first_sizes = {x.site: len(x.request) for x in reversed(earlier)}
    assert len(first_sizes) == NUM_SITES
    assert max(len(x.request) for x in after.exchanges) < min(first_sizes.values()) / 2

    # The stored model must also find the encodings that it has been sent in.
    assert list_delivery_kinds(path) == stored_kinds


@pytest.mark.parametrize("replays", [{}, {"replays": True}], ids=["default", "replays"])
def test_a_resumed_run_with_sampled_clients_sends_no_whole_model(
    replays, old, tmp_path, caplog
):
    check_sampled_resume(replays, old, tmp_path, caplog)


@pytest.mark.parametrize("release", [x for x in COMMITS if x != LAST_RELEASE])
@pytest.mark.parametrize("replays", [{}, {"replays": True}], ids=["default", "replays"])
def test_an_earlier_run_with_sampled_clients_sends_no_whole_model(
    replays, release, tmp_path, tmp_path_factory, caplog
):
    with start_release(COMMITS[release], tmp_path_factory.mktemp("release")) as peer:
        check_sampled_resume(replays, peer, tmp_path, caplog)
