"""Federations in which some sites, or the server, run an earlier release."""

import logging
import threading
from collections.abc import Collection
from pathlib import Path

import pytest

from fl_lowrank.strategies.checkpoint.files import read_checkpoint
from fl_lowrank.wire.keys import PROTOCOL_VERSION
from tests.releases.federation import (
    NUM_SITES,
    Exchange,
    exchange,
    run_message_server,
)
from tests.releases.peers import OldPeer

#: Release 0.22 is the last one whose default downlink stored replays.
COMMITS = {"0.22": "fe46292", "0.23": "874d9c6", "0.24": "7266d22", "0.25": "b158141"}
PROTOCOLS = {"0.23": 14, "0.24": 15, "0.25": 16}
#: The last release that speaks another protocol than this one.
LAST_RELEASE, LAST_PROTOCOL = max(
    item for item in PROTOCOLS.items() if item[1] != PROTOCOL_VERSION
)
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


def list_warnings(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [r.getMessage() for r in caplog.records if r.levelno >= logging.WARNING]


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
