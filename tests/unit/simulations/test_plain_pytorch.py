"""A simulation equals a federation in plain PyTorch, and its table equals its rounds.

The federation takes only the data, the partition, the batch order and the initial model
from the simulations.
"""

import copy
import csv
import json
from statistics import fmean

import pytest
import torch
from rich.console import Console
from torch.nn.functional import cross_entropy

from simulations import load_model
from simulations.client_app import _seed
from simulations.config import Settings
from simulations.data import load_dataset, partition_dataset
from simulations.models import build_model
from simulations.report.main import write_report
from simulations.runner.in_process import train_over_loopback

TASK = {"model": "mlp", "train_samples": 200}


def train_client(received, x, y, seed, mu, sgd):
    model = copy.deepcopy(received)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, **sgd)
    generator = torch.Generator().manual_seed(seed)
    for _ in range(2):
        for batch in torch.randperm(len(y), generator=generator).split(16):
            pairs = zip(model.parameters(), received.parameters(), strict=True)
            distance = sum((p - anchor.detach()).square().sum() for p, anchor in pairs)
            optimizer.zero_grad()
            (cross_entropy(model(x[batch]), y[batch]) + mu / 2 * distance).backward()
            optimizer.step()
    return model.state_dict()


def federate(model, data, parts, mu, sgd):
    """Train for three rounds, and yield the test loss and accuracy after each."""
    for round_ in 1, 2, 3:
        mean = dict.fromkeys(model.state_dict(), 0.0)
        for client, part in enumerate(parts):
            x, y = data.train_x[part], data.train_y[part]
            state = train_client(model, x, y, _seed(0, client, round_), mu, sgd)
            for name, value in state.items():
                mean[name] += value * len(part) / sum(map(len, parts))
        model.load_state_dict(mean)
        logits = model(data.test_x).detach()
        accuracy = (logits.argmax(1) == data.test_y).double().mean()
        yield float(cross_entropy(logits, data.test_y)), float(accuracy)


def read_rounds(folder):
    return list(map(json.loads, (folder / "rounds.jsonl").read_text().splitlines()))


@pytest.mark.parametrize("uplink", ["none", "identity()"])
@pytest.mark.parametrize(
    ("changes", "mu", "sgd"),
    [
        ({}, 0, {}),
        pytest.param(
            {"held_out": 0.0},
            0,
            {"momentum": 0.9, "weight_decay": 0.05},
            id="nothing held out",
        ),
        pytest.param(
            {"strategy": "fedprox", "proximal_mu": 0.5},
            0.5,
            {"momentum": 0.5},
            id="fedprox",
        ),
        ({"strategy": "tests.support.own_strategies:Proximal"}, 2.0, {}),
    ],
)
def test_a_simulation_equals_plain_pytorch(changes, mu, sgd, uplink, tmp_path):
    run = {"uplink": uplink, "num_rounds": 3, "out": str(tmp_path)}
    settings = Settings(**TASK, **run, **changes, **sgd)
    train_over_loopback(3, settings)
    parts = partition_dataset(settings.partitioning, 3)
    assert max(map(len, parts)) > 2 * min(map(len, parts))
    if "held_out" not in changes:
        parts = [part[len(part) // 10 :] for part in parts]
    model = build_model("mlp", (1, 8, 8), 10, seed=0)
    scores = federate(model, load_dataset("digits", 200), parts, mu, sgd)
    for line, expected in zip(read_rounds(tmp_path)[1:], scores, strict=True):
        assert (line["loss"], line["accuracy"]) == pytest.approx(expected, rel=1e-5)
    torch.testing.assert_close(load_model(tmp_path).state_dict(), model.state_dict())


def test_a_row_of_the_summary_follows_from_the_rounds(tmp_path, capsys, monkeypatch):
    for name in "write_figure", "write_tradeoff":  # slow, and not checked here
        monkeypatch.setattr(f"simulations.report.main.{name}", lambda *_: None)
    for row, uplink in ("a", "auto"), ("b", "identity()"):
        out = str(tmp_path / row / "seed-0")
        train_over_loopback(2, Settings(**TASK, uplink=uplink, num_rounds=6, out=out))
    write_report(tmp_path, Console(width=80), level=0.5)
    lines, plain = (read_rounds(tmp_path / row / "seed-0") for row in "ab")

    def add(*keys):
        return sum(line[key] for line in lines for key in keys)

    up, down = add("bytes_up"), add("bytes_down")
    evaluation = add("bytes_up_evaluate", "bytes_down_evaluate")
    dense_up, dense_down = 6 * 2 * 4 * 9610, 6 * (2 + 1) * 4 * 9610
    expected = {
        **{"setting": "a", "uplink": "auto", "downlink": "auto", "preset": "default"},
        **{"feedback": "ef", "dataset": "digits", "model": "mlp", "baseline": "b"},
        **{"num_seeds": 1, "num_rounds": 6, "target_accuracy": 0.5},
        **{"minutes_to_target": "", "wall_seconds": ""},
        **{"uplink_bytes": up, "downlink_bytes": down, "evaluation_bytes": evaluation},
        "rounds_to_target": next(x["round"] for x in lines if x["accuracy"] >= 0.5),
        "uplink_nmse": fmean(line["nmse"] for line in lines[1:]),
        "codec_seconds": add("encode_seconds", "decode_seconds"),
        "uplink_ratio": dense_up / up,
        "downlink_ratio": dense_down / (down + add("bytes_down_evaluate")),
        "total_ratio": (dense_up + dense_down) / (up + down + evaluation),
        "final_accuracy": lines[-1]["accuracy"],
        **{"message_bytes": up / (6 * 2), "target_bytes": "", "method": ""},
        **{"uplink_reference_bytes": dense_up, "downlink_reference_bytes": dense_down},
    }
    for key in "accuracy", "balanced_accuracy", "loss":
        count, factor, unit = (1, 1, "") if key == "loss" else (3, 100, "_points")
        own, base = (fmean(x[key] for x in run[-count:]) for run in (lines, plain))
        expected |= {key: own, f"{key}_difference{unit}": factor * (own - base)}
        expected |= {f"{key}_std": "", f"{key}_difference{unit}_stderr": ""}
    with (tmp_path / "summary.csv").open() as file:
        row = next(csv.DictReader(file, quoting=csv.QUOTE_NONNUMERIC))
    assert f"{row.pop('total_ratio_with_overhead'):.1f}x\n" in capsys.readouterr().out
    assert row == pytest.approx(expected)
    assert (tmp_path / "partition.png").read_bytes()[:4] == b"\x89PNG"
