"""The client time benchmark. Its target applies only to idle machines."""

from collections import Counter
from types import SimpleNamespace

import pytest

from benchmarks import client_time
from benchmarks.client_time import ClientTime
from fl_lowrank.clients.device_codec import DeviceCodec
from simulations import client_app


def test_the_mods_time_is_told_from_that_of_training(monkeypatch) -> None:
    """On this clock, a training takes ten seconds, and an encoding one."""
    calls = Counter()
    train_locally, encode = client_app.train_locally, DeviceCodec.encode

    def train_briefly(*arguments, **options):
        calls["train"] += 1
        return train_locally(*arguments, **options | {"steps": 1})

    def count_encoding(*arguments):
        calls["encode"] += 1
        return encode(*arguments)

    clock = SimpleNamespace(process_time=lambda: 10 * calls["train"] + calls["encode"])
    monkeypatch.setattr(client_time, "time", clock)
    monkeypatch.setattr(client_app, "train_locally", train_briefly)
    monkeypatch.setattr(DeviceCodec, "encode", count_encoding)
    found = client_time.measure(num_rounds=1, uplink="topk(fraction=0.01)")
    assert calls["encode"] >= 4
    assert found == ClientTime(total=40 + calls["encode"], training=40)


@pytest.mark.parametrize(("training", "code"), [(8.6, 0), (8.4, 1)])
def test_missed_target_sets_the_exit_code(
    training: float,
    code: int,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    found = ClientTime(total=10.0, training=training)
    monkeypatch.setattr(client_time, "measure", lambda *_: found)
    assert client_time.main(["--rounds", "10"]) == code
    assert f"takes {10 * (10 - training):.1f}%" in capsys.readouterr().out
