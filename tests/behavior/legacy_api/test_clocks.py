"""With ``start_server``, the clocks of the server and its clients may differ."""

import pytest

from fl_lowrank.strategies import Compressed
from tests.support.clock import Clock
from tests.support.legacy_runs import Counting, train, wrapped

DAY = 86_400.0


@pytest.mark.parametrize("days", [-3, 3, 20_000])
def test_clients_train_and_evaluate_however_far_their_clocks_are_off(days, monkeypatch):
    clock, proxies = Clock(monkeypatch), wrapped()
    for proxy in proxies:
        proxy.on_instruction = lambda name, ins: clock.advance(days * DAY)
        proxy.on_result = lambda name, res: clock.advance(-days * DAY)
    strategy = Compressed(Counting(), "f16()", downlink=False)
    _, history = train(strategy, proxies, 2)
    assert strategy.counts == [(3, 0)] * 2
    assert len(history.losses_distributed) == 2
    last = strategy.ledger.round(2)
    assert last["bytes_up"] < 0.6 * last["bytes_up_dense"]
