"""A deployed client warns if its model is too large for `ContextHome`."""

import sys

import pytest

from fl_lowrank.clients import CompressionMod, ContextHome, FileHome, run_log
from tests.support.mod_requests import BEFORE, Client

WARNING = "Flower discards a Context"


@pytest.fixture
def deployed(monkeypatch):
    monkeypatch.setattr(sys, "argv", ["/usr/bin/flwr-clientapp", "--insecure"])


@pytest.mark.usefixtures("deployed")
def test_the_mod_warns_once_for_each_context(monkeypatch, caplog):
    monkeypatch.setattr(run_log, "_MAX_MODEL_BYTES", BEFORE.nbytes - 1)
    for count in 1, 2:  # the second client stands for a Context that was discarded
        client = Client()
        client.mod = CompressionMod(memory=ContextHome())
        for number in 1, 2:
            assert not client.serve(request_id=(1, number)).has_error()
        assert caplog.text.count(WARNING) == count


@pytest.mark.usefixtures("deployed")
def test_only_a_model_above_50_mb_in_the_context_gets_a_warning(tmp_path, caplog):
    context = Client().context
    run_log.warn_of_large_context(ContextHome(), context, 50_000_000)
    for home in "auto", FileHome(tmp_path):
        run_log.warn_of_large_context(home, context, 10**9)
    assert WARNING not in caplog.text
    for size in 50_000_001, 60_000_000:
        run_log.warn_of_large_context(ContextHome(), context, size)
        assert caplog.text.count(WARNING) == 1


def test_a_simulation_gets_no_warning(caplog):
    run_log.warn_of_large_context(ContextHome(), Client().context, 10**9)
    assert WARNING not in caplog.text
