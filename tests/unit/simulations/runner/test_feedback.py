"""A compressor that error feedback refuses runs without it, and its row says so."""

from pathlib import Path

import pytest

from fl_lowrank.simulations import load_results

TASK = (
    "--engine loopback --device cpu --model logistic --train-samples 80 --name a "
    "--num-clients 2 --local-steps 1 --num-rounds 2 --fraction-evaluate 0"
)
RANDK, TOPK = "randk(fraction=0.1)", "topk(fraction=0.1)"


def read_methods():
    return {row["setting"]: row["feedback"] for row in load_results("runs/a")}


def test_only_the_refused_row_loses_its_feedback_also_on_resume(simulate):
    output = simulate(f"{TASK} --uplink {RANDK} --uplink {TOPK}")
    assert f"Error feedback refuses {RANDK}" in output
    methods = {f"{RANDK}, feedback=plain": "plain", TOPK: "ef"}
    assert read_methods() == methods
    assert "Runs to execute: 1 " in simulate("--name a --resume --uplink sign()")
    assert read_methods() == methods | {"sign()": "ef"}


def test_a_single_run_says_so_too(simulate):
    simulate(f"{TASK} --uplink {RANDK}")
    simulate("--name a --resume --num-rounds 3")
    assert read_methods() == {f"{RANDK}, feedback=plain": "plain"}
    assert Path("runs/a/rounds.jsonl").exists()


def test_the_users_own_choice_stays(simulate):
    output = simulate(f"{TASK} --uplink {RANDK} --feedback ef", exit_code=1)
    assert 'feedback="ef" cannot be used with' in output


def test_a_size_is_fitted_without_feedback(simulate):
    simulate(f"{TASK} --uplink randk(fraction=?) --uplink-bytes 500")
    (row,) = load_results("runs/a")
    assert row["setting"] == f"{row['uplink']} for 500 B, feedback=plain"
    assert row["feedback"] == "plain"
    assert row["message_bytes"] == pytest.approx(500, rel=0.05)
