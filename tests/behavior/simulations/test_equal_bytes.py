"""``fl-lowrank simulate --uplink-bytes``."""

from pathlib import Path

import pytest

from fl_lowrank.compare.equal_bytes import fitting
from fl_lowrank.simulations import load_results
from simulations.runner import pilot
from simulations.runner.in_process import train_over_loopback
from simulations.storage.fits import read_fits
from simulations.storage.results import RunFolder

ROOT = Path("runs/a")
TASK = (
    "--engine loopback --device cpu --model mlp --train-samples 80 --num-clients 2 "
    "--local-steps 1 --fraction-evaluate 0 --num-rounds 2 --downlink none --name a"
)
TOPK = "--uplink topk(fraction=?)"


@pytest.fixture(autouse=True)
def _run_pilots_in_this_process(monkeypatch):
    def run_in_parallel(queue, on_round, slots, execute):
        for run in queue:
            execute(run)

    def run_in_process(run):
        train_over_loopback(run.num_clients, run.settings)

    monkeypatch.setattr(pilot, "run_in_process", run_in_process)
    monkeypatch.setattr(pilot, "run_in_parallel", run_in_parallel)


def read_sizes():
    return {(x["method"], x["target_bytes"]): x for x in load_results(ROOT)}


def test_rows_get_their_sizes_from_one_pilot_and_keep_them(simulate):
    others = "--uplink sign() --uplink sparse_dithering(nu=?) --uplink auto"
    output = simulate(f"{TASK} {TOPK} {others} --uplink-bytes 1kB")
    assert output.count("Running a pilot") == 1
    assert "sparse_dithering(nu=?) cannot send 1,000 bytes" in output
    rows = read_sizes()
    assert rows.pop((None, None))["uplink"] == "sign()"
    assert list(rows) == [("topk(fraction=?)", 1000), ("auto", 1000)]
    for row in rows.values():
        assert row["uplink_bytes"] / 4 == pytest.approx(1000, rel=0.05)
        assert row["setting"] == f"{row['uplink']} for 1 kB"
    topk = rows["topk(fraction=?)", 1000]

    simulate(f"{TASK}-again --uplink {topk['uplink']}")
    again = load_results("runs/a-again")[0]
    assert (again["uplink_bytes"], again["loss"]) == (
        topk["uplink_bytes"],
        topk["loss"],
    )

    output = simulate(f"--name a --resume {TOPK} --seeds 2")
    assert "pilot" not in output
    resumed = read_sizes()["topk(fraction=?)", 1000]
    assert (resumed["uplink"], resumed["num_seeds"]) == (topk["uplink"], 2)


def test_a_resume_adds_a_size_to_the_stored_methods(simulate):
    simulate(f"{TASK} {TOPK} --uplink-bytes 1kB")
    assert "Runs to execute: 1" in simulate("--name a --resume --uplink-bytes 2.5kB")
    assert [size for _, size in read_sizes()] == [1000, 2500]
    assert "Runs to execute" not in simulate("--name a --resume")


def test_the_size_auto_is_that_of_the_defaults_runs(simulate):
    simulate(f"{TASK} {TOPK} --uplink-bytes auto")
    default, topk = load_results(ROOT)
    assert default["uplink"] == "auto"
    assert topk["target_bytes"] == default["message_bytes"]
    assert topk["uplink_bytes"] == pytest.approx(default["uplink_bytes"], rel=0.05)


def test_a_row_that_misses_is_corrected_and_repeated_once(simulate, monkeypatch):
    fit_size = fitting.fit_size

    def fit_too_large(spec, updates, size, **options):
        factor = 1 if options["observed"] else 1.5
        return fit_size(spec, updates, factor * size, **options)

    monkeypatch.setattr(fitting, "fit_size", fit_too_large)
    output = simulate(f"{TASK} {TOPK} --uplink-bytes 2kB --seeds 2")
    assert output.count("repeating the row") == 1
    (row,), (first,) = load_results(ROOT), load_results(ROOT / "replaced" / "1")
    assert first["message_bytes"] == pytest.approx(3000, rel=0.05)
    assert row["message_bytes"] == pytest.approx(2000, rel=0.05)
    (fit,) = read_fits(ROOT).values()
    configs = [RunFolder(x).read_config() for x in ROOT.glob("*/seed-*")]
    assert [x["run_config"]["uplink"] for x in configs] == [fit.spec] * 2


@pytest.mark.parametrize(
    ("flags", "reason"),
    [
        (TOPK, "the ? needs a size"),
        ("--uplink sign() --uplink-bytes 1kB", "expected an --uplink with a ?"),
        (f"{TOPK} --uplink-bytes much", "expected a size such as 2kB"),
        (f"{TOPK} --uplink-bytes 2Mb", "b may mean bits, so write B for bytes"),
        (f"{TOPK} --uplink-bytes 0", "expected a size such as 2kB"),
        ("--uplink top(fraction=?) --uplink-bytes 1kB", "unknown compressor"),
        (f"{TOPK} --uplink-bytes 1kB --write-app app", "only if this command trains"),
        (f"{TOPK} --uplink-bytes 1GB", "no row has been fitted"),
    ],
)
def test_a_refused_command_stores_nothing(simulate, flags, reason):
    assert reason in simulate(f"{TASK} {flags}", exit_code=1)
    assert not list(Path().rglob("*.json"))
