"""The byte limits of the run config, and the experiment ``device-limits``."""

import json
from dataclasses import replace

import numpy as np
import pytest
import torch

from fl_lowrank.tools.testing import LoopbackGrid
from simulations import client_app, server_app
from simulations.config import LIMIT_KEYS, Settings, default_run_config
from simulations.data import load_dataset, partition_dataset
from simulations.errors import SimulationError
from simulations.experiments import EXPERIMENTS
from simulations.models import build_model
from simulations.storage.results import LIMITED, RunFolder
from tests.support.reports import PLAIN, report, write_row

SMALL = Settings(model="mlp", train_samples=200, num_rounds=2, local_steps=2)
HALF_LIMITED = replace(
    SMALL, upload_limit="800", download_limit="900", limited_fraction=0.5
)
FLAGS = "--engine loopback --name run --model mlp --train-samples 200 --local-steps 2"


def list_largest(settings, direction, node_configs=None):
    """Train four clients; return each one's largest message after its first model."""
    config = settings.to_run_config()
    grid = LoopbackGrid(client_app.app, 4, run_config=config, node_configs=node_configs)
    server_app.run_federated(grid, settings)
    by_node = (
        [m for m in grid.messages if m.node_id == node and m.array_bytes]
        for node in grid.node_ids
    )
    return [
        max(m.array_bytes for m in messages[1:] if m.direction == direction)
        for messages in by_node
    ]


@pytest.mark.parametrize(("direction", "limit"), [("up", 800), ("down", 900)])
def test_the_first_clients_have_the_limits(direction, limit):
    sizes = list_largest(HALF_LIMITED, direction)
    assert [size <= limit for size in sizes] == [True, True, False, False]


def test_a_node_config_can_lower_a_limit_but_not_raise_it():
    configs = [{"fl-lowrank-upload-limit": size} for size in (500, 5000, 600, 10**6)]
    first, second, third, free = list_largest(HALF_LIMITED, "up", configs)
    assert first <= 500 < third <= 600 < second <= 800 < free


def test_plain_flower_ignores_the_limits(caplog):
    assert min(list_largest(replace(HALF_LIMITED, uplink="none"), "up")) > 30_000
    assert "upload-limit is ignored if uplink is none" in caplog.text


@pytest.mark.parametrize(
    ("typed", "stored"),
    [(20000, "20000"), ("20 KiB", "20480"), ("1.5MB", "1500000"), ("None", "none")],
)
def test_a_limit_is_stored_in_bytes(typed, stored):
    config = default_run_config() | {"upload-limit": typed}
    assert Settings.from_run_config(config).upload_limit == stored


@pytest.mark.parametrize("typed", ["much", "20", "-1"])
def test_a_bad_limit_is_rejected_before_the_run(typed, simulate):
    output = simulate(f"{FLAGS} --download-limit={typed}", exit_code=1)
    assert "download-limit: expected bytes per round" in output


@pytest.mark.parametrize(
    ("fraction", "num_clients", "count"), [(0.28, 25, 7), (0.01, 10, 1), (0, 10, 0)]
)
def test_the_number_of_limited_clients_is_rounded_up(fraction, num_clients, count):
    assert Settings(limited_fraction=fraction).count_limited(num_clients) == count


def test_a_folder_without_the_keys_resumes_without_limits(simulate, tmp_path):
    simulate(f"{FLAGS} --num-clients 2 --num-rounds 1")
    path = tmp_path / "runs" / "run" / "config.json"
    config = json.loads(path.read_text())
    for key in *LIMIT_KEYS, "limited-fraction":
        del config["run_config"][key]
    path.write_text(json.dumps(config))
    simulate("--engine loopback --name run --resume --num-rounds 2")
    assert len(RunFolder(path.parent).read_rounds()) == 3
    assert "until round" not in report(path.parent)[0]


def test_each_half_of_the_clients_has_its_own_classes():
    how = replace(SMALL, partition="halves").partitioning
    parts, labels = partition_dataset(how, 5), load_dataset("digits", 200).train_y
    assert sorted(np.concatenate(parts)) == list(range(200))
    assert [labels[part].max() < 5 for part in parts] == [True] * 3 + [False] * 2
    assert all(labels[part].min() >= 5 for part in parts[3:])
    for num_clients in 1, 30:
        with pytest.raises(SimulationError, match="expected at least 2 clients"):
            partition_dataset(how, num_clients)


def test_a_run_scores_the_classes_that_only_limited_clients_hold(simulate, tmp_path):
    task = "--partition halves --limited-fraction 0.5 --upload-limit 1kB"
    simulate(f"{FLAGS} {task} --num-clients 2 --num-rounds 1")
    folder, data = tmp_path / "runs" / "run", load_dataset("digits", 200)
    model = build_model("mlp", data.test_x.shape[1:], 10, 0)
    model.load_state_dict(torch.load(folder / "model.pt"))
    is_right = (model(data.test_x).argmax(1) == data.test_y).numpy()
    expected = is_right[data.test_y < 5].mean()
    assert RunFolder(folder).read_rounds()[-1][LIMITED] == pytest.approx(expected)


def test_the_experiment_reports_the_limited_classes(simulate, tmp_path, figures):
    task = "--dataset digits --num-clients 2 --num-rounds 2"
    simulate(f"device-limits {FLAGS} {task}")
    root = tmp_path / "runs" / "run"
    text, rows = report(root)
    assert list(rows) == list(EXPERIMENTS["device-limits"].settings)
    assert rows["600 bytes"]["uplink_bytes"] < rows["1500 bytes"]["uplink_bytes"]
    assert "Accuracy on limited classes" in text

    rounds = RunFolder(root / "600-bytes" / "seed-0").read_rounds()
    _, own = figures["limits.png"].axes
    assert list(own.lines[-1].get_xdata()) == [600, 1500, 3000]
    assert own.lines[-1].get_ydata()[0] == pytest.approx(100 * rounds[2][LIMITED])


def test_the_figure_needs_rows_that_differ_only_in_their_limits(tmp_path, figures):
    write_row(tmp_path, "plain", {0: 0.9}, uplink=PLAIN)
    write_row(tmp_path, "a", {0: 0.8}, **{"upload-limit": "2000"})
    report(tmp_path)
    assert "limits.png" not in figures

    write_row(tmp_path, "b", {0: 0.7}, **{"upload-limit": "1000"})
    report(tmp_path)
    (axes,) = figures.pop("limits.png").axes
    plain, limited = (line.get_xydata().tolist() for line in axes.lines[-2:])
    assert plain == [[1000, 90], [2000, 90]]
    assert limited == [[1000, 70], [2000, 80]]

    write_row(tmp_path, "c", {0: 0.6}, lr=1.0, **{"upload-limit": "500"})
    report(tmp_path)
    assert "limits.png" not in figures
