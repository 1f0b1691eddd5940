"""The speed benchmark; its targets are for idle machines and large tensors."""

import pytest

from benchmarks import speed
from benchmarks.tasks.updates import layer


@pytest.fixture(autouse=True)
def same_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep the command from changing this process's number of threads."""
    monkeypatch.setattr("torch.set_num_threads", lambda count: None)


def test_unregistered_compressors_are_skipped() -> None:
    assert speed.exists("topk(fraction=0.01) >> natural()")
    assert not speed.exists("topk(fraction=0.01) >> nonsense()")
    assert {"ecsq(nmse=0.1)", "dither(nmse=0.1)"} <= set(
        filter(speed.exists, speed.TARGETS)
    )


def test_the_fastest_repetition_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    clock = iter([0.0, 0.5, 1.0, 1.1, 2.0, 2.2, 3.0, 3.4])
    monkeypatch.setattr("time.process_time", lambda: next(clock))
    calls: list[str] = []
    actions = {name: lambda n=name: calls.append(n) for name in "ab"}
    best = speed.time_round_robin(actions, 2)
    assert calls == ["a", "b", "a", "b"]
    assert best == pytest.approx({"a": 200.0, "b": 100.0})


def test_a_missed_target_is_an_error() -> None:
    row = speed.Row("topk(fraction=0.01)", 4.0, 1.9, 10.0)
    assert row.ratio == pytest.approx(0.59)
    assert not row.missed
    assert speed.Row("topk(fraction=0.01)", 4.0, 2.1, 10.0).missed
    assert not speed.Row(
        "ecsq(nmse=0.01)", 400.0, 200.0, 10.0
    ).missed  # without a target


def test_one_table_is_printed_for_each_size(capsys: pytest.CaptureFixture[str]) -> None:
    text = "ecsq(nmse=0.01)"
    code = speed.main(["--methods", text, "--sizes", "2000", "3000", "--turns", "1"])
    printed = capsys.readouterr().out
    assert code == 0
    assert printed.count(text) == 2
    assert "3,000 entries" in printed


def test_one_row_is_printed_for_each_width(capsys: pytest.CaptureFixture[str]) -> None:
    text = "waterfill(ratio=0.2)"
    speed.main(["--methods", text, "--widths", "16", "40", "--turns", "1"])
    assert capsys.readouterr().out.count(text) == 2
    row = speed.measure_wide(text, layer(40), 1)
    assert row.error < 0.05  # the noise has 0.1^2 / 8 of the energy
    assert 1000 < row.num_bytes <= 0.2 * 4 * 160 * 40
