"""The benchmark that compares plain and compressed runs for each optimizer."""

import pytest

from benchmarks import optimizers


def test_lossless_run_equals_the_plain_run(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(optimizers, "NUM_ROUNDS", 2)
    monkeypatch.setattr(optimizers, "SHOWN", (1, 2))
    monkeypatch.setattr(optimizers, "MODELS", {"a": optimizers.MODELS["dense"]})
    monkeypatch.setattr(optimizers, "OPTIMIZERS", {"b": optimizers.OPTIMIZERS["Adam"]})
    assert optimizers.main(["--uplink", "identity()", "--seeds", "1"]) == 0
    row = capsys.readouterr().out.splitlines()[-2]
    assert [cell.strip() for cell in row.strip("│").split("│")][2:4] == ["0.0", "0.0"]
