"""Ratios count against an app that sends frozen parameters once, and never back."""

import json
import logging
import re
from pathlib import Path

import pytest

from fl_lowrank.simulations import load_results
from simulations.report.notes import notes
from simulations.report.protocol import describe_protocol
from simulations.report.rows import read_rows

MODEL = """
from torch import nn

def build(num_classes):
    base = nn.Linear(64, 512).requires_grad_(False)
    return nn.Sequential(nn.Flatten(), base, nn.Linear(512, num_classes))
"""
FROZEN, TRAINED = 4 * 65 * 512, 4 * 513 * 10
TASK = (
    "--engine loopback --device cpu --model frozen.py:build --train-samples 80 "
    "--num-clients 2 --local-steps 1 --num-rounds 3 --fraction-evaluate 1 --name a"
)


@pytest.mark.parametrize("uplink", ["identity()", "none"])
def test_an_uncompressed_row_shows_no_saving(simulate, uplink, caplog):
    caplog.set_level(logging.INFO, "flwr")
    Path("frozen.py").write_text(MODEL)
    simulate(f"{TASK} --uplink {uplink} --uplink f16()")
    plain, half = load_results("runs/a")
    (path,) = Path("runs/a").glob(f"{uplink.strip('()')}/*/rounds.jsonl")
    rounds = list(map(json.loads, path.read_text().splitlines()))
    assert plain["uplink_bytes"] == sum(x["bytes_up"] for x in rounds)
    assert plain["downlink_bytes"] == sum(x["bytes_down"] for x in rounds)
    whole = 1 + FROZEN / TRAINED  # identity() omits the arrays that have not changed
    ratio = 1 if uplink == "identity()" else 1 / whole
    assert plain["uplink_ratio"] == pytest.approx(ratio, rel=0.05)
    assert plain["downlink_ratio"] == pytest.approx((10 + 2 * whole) / 12 / whole, 0.05)
    assert plain["total_ratio"] < plain["total_ratio_with_overhead"] < 1
    # Two clients train and evaluate in three rounds.
    assert half["uplink_ratio"] * half["uplink_bytes"] == pytest.approx(6 * TRAINED)
    assert half["uplink_ratio"] == pytest.approx(2, rel=0.05)
    rows = read_rows(Path("runs/a")).own
    assert rows[1].reference_down == pytest.approx(12 * TRAINED + 2 * FROZEN)
    assert "--initial-model seed" in " ".join(notes(rows))
    assert "--initial-model seed" not in " ".join(notes(rows[:1]))
    assert "Frozen parameters are 86.6% of the model's bytes" in describe_protocol(rows)
    ratios = re.findall(r"overall compression ratio ([\d.]+)x", caplog.text)
    expected = [plain["total_ratio"], half["total_ratio"]]
    assert sorted(map(float, ratios)) == pytest.approx(expected, abs=0.06)
    (promised,) = re.findall(r"raises the overall ratio to about (\d+)x", caplog.text)
    assert int(promised) < 10  # 34 if the frozen parameters count

    for path in Path("runs/a").rglob("config.json"):  # as an earlier release wrote it
        config = json.loads(path.read_text())
        del config["frozen"]
        path.write_text(json.dumps(config))
    ratio = load_results("runs/a")[1]["uplink_ratio"]
    assert ratio == pytest.approx(half["uplink_ratio"] * (1 + FROZEN / TRAINED))
