"""The benchmark in which clients add noise to their updates."""

import pytest

from benchmarks import noise, optimizers


def test_plain_and_compressed_runs_draw_the_same_noise(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(optimizers, "NUM_ROUNDS", 2)
    monkeypatch.setattr(noise, "SENSITIVITIES", (0.0, 0.1))
    assert noise.main(["--uplink", "identity()", "--seeds", "1"]) == 0
    rows = [line.strip("│").split("│") for line in capsys.readouterr().out.splitlines()]
    quiet, loud = ([cell.strip() for cell in row] for row in rows[-3:-1])
    assert quiet[3] == loud[3] == "+0.0"
    assert float(loud[1]) < float(quiet[1])
