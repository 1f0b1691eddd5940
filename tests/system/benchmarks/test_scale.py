"""The command that measures runs with many clients."""

import pytest

from benchmarks import scale


def test_the_loopback_engine_measures_both_ratios() -> None:
    plain, compressed = (
        scale.measure_on_loopback(200, variant, 2, 6)
        for variant in ("plain", "compressed")
    )
    assert (plain.uplink_ratio, plain.downlink_ratio) == (1.0, 1.0)
    assert compressed.uplink_ratio > 5.0  # the first rounds get the most bytes
    assert compressed.downlink_ratio > 3.0
    assert 0.0 < compressed.later_round_seconds < compressed.total_seconds


def test_the_table_has_the_median_of_the_repeats(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    seconds = iter([1.0, 10.0, 9.0, 30.0, 2.0, 20.0])
    monkeypatch.setattr(
        scale, "measure_on_ray", lambda *_: scale.Measurement(next(seconds), *[1.0] * 5)
    )
    scale.main(["ray", "1000"])
    plain, compressed = capsys.readouterr().out.splitlines()[2:]
    assert plain.startswith("| 1,000 | plain | 2.0 |")
    assert compressed.startswith("| 1,000 | compressed | 20.0 |")


@pytest.mark.parametrize(
    ("arguments", "message"),
    [("ray 49", "at least 50 clients"), ("loopback 50 --variants seed", "only the")],
)
def test_impossible_runs_are_rejected(
    arguments: str, message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit):
        scale.main(arguments.split())
    assert message in capsys.readouterr().err
