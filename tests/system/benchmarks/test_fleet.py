"""The benchmark of clients that miss rounds."""

import os
import subprocess

import pytest

from benchmarks.fleet import ROOT, TIMED_FLEETS, VARIANTS, Fleet, main, measure
from benchmarks.tools.server_load import SampledFleet, measure_load


def test_a_byte_limit_trades_storage_for_the_traffic_of_returning_devices() -> None:
    fleet = Fleet(2, 10, 14, disconnect=True)
    default, limited = (measure(fleet, VARIANTS[n]) for n in ("default", "byte-limit"))
    assert default.num_replies == limited.num_replies == 28
    assert 1 < default.stored_models < limited.stored_models
    assert limited.bytes_down < default.bytes_down


@pytest.mark.skipif(not os.environ.get("FL_LOWRANK_DATA"), reason="needs Fashion-MNIST")
def test_the_load_of_paired_runs_has_their_bytes_and_the_stored_references():
    fleet, model_bytes = SampledFleet(2, 6, (16,), 3), 4 * (785 * 16 + 17 * 10)
    plain, own = (measure_load(fleet, 0, compressed=flag) for flag in (False, True))
    assert plain.bytes_up == pytest.approx(6 * model_bytes, rel=0.05)
    assert own.bytes_up < plain.bytes_up / 4
    assert plain.stored_bytes == 0
    assert model_bytes <= own.stored_bytes <= 7 * model_bytes
    assert own.accuracy == pytest.approx(plain.accuracy, abs=1.0)


@pytest.mark.skipif(not os.environ.get("FL_LOWRANK_DATA"), reason="needs Fashion-MNIST")
def test_an_earlier_release_gets_a_row(monkeypatch, capsys):
    commit = "f62a3f5"
    if subprocess.run(["git", "cat-file", "-e", commit], cwd=ROOT).returncode:
        pytest.skip("needs git's history")
    monkeypatch.setitem(TIMED_FLEETS, "large", [SampledFleet(2, 6, (16,), 3)])
    main(["large", "--against", commit])
    labels = [row.split(" | ")[1] for row in capsys.readouterr().out.splitlines()[2:]]
    assert labels == ["plain Flower", "this checkout", commit, "replays=True"]
