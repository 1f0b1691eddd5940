"""Nodes with their own files use the server's classes and scaling."""

import sys

import numpy as np
import pytest
import torch
from flwr.app import Context, RecordDict
from PIL import Image

from fl_lowrank.tools.testing import LoopbackGrid
from simulations.client_app import app
from simulations.client_data import load_samples
from simulations.config import Settings
from simulations.data.custom import Classes
from simulations.errors import SimulationError
from simulations.messages.task_spec import TaskSpec
from simulations.server.preflight import decide_task
from simulations.server_app import run_federated
from simulations.storage.results import RunFolder

NAMES = np.array(["ant", "bee", "cat", "secret"])
FEDBUFF = {"strategy": "fedbuff", "concurrency": 2, "buffer_size": 2}


@pytest.fixture(params=["simulated", "deployed"])
def _both_runtimes(request, monkeypatch):
    """Also run as in a deployment, which coalesces its messages."""
    if request.param == "deployed":
        monkeypatch.setattr(sys, "argv", ["flwr-serverapp"])


def write_file(path, classes, brightness=255, dtype=np.uint8, width=4):
    y = np.resize(classes, 60)
    np.savez(path, x=(brightness * np.eye(width)[y]).astype(dtype), y=NAMES[y])
    return f"{path}.npz"


def create_settings(folder, **changes):
    task = {"dataset": write_file(folder / "server", [0, 1, 2]), "model": "logistic"}
    task |= {"partition": "local", "num_rounds": 3, "lr": 1.0, "out": str(folder)}
    return Settings(**task | changes)


def run_sites(settings, *files):
    configs = [{"dataset": file} for file in files]
    grid = LoopbackGrid(
        app, len(files), run_config=settings.to_run_config(), node_configs=configs
    )
    run_federated(grid, settings)


def load_site(settings, source):
    config = {"partition-id": 0, "num-partitions": 1, "dataset": source}
    spec = TaskSpec.from_record(decide_task(settings).spec.to_record())
    context = Context(1, 1, config, RecordDict(), {})
    return load_samples(settings, context, spec, held_out=False)


@pytest.mark.parametrize(
    "changes",
    [
        pytest.param({"initial_model": "seed"}, id="seeded model"),
        {"uplink": "none"},
        {"uplink": "md_weighted_greedy(fraction=0.9, steps=2)"},
        pytest.param(FEDBUFF, id="fedbuff"),
    ],
)
@pytest.mark.usefixtures("_both_runtimes")
def test_sites_that_lack_classes_learn_all(changes, tmp_path, caplog):
    files = write_file(tmp_path / "a", [1, 2]), write_file(tmp_path / "b", [0])
    run_sites(create_settings(tmp_path, **changes), *files)
    assert RunFolder(tmp_path).read_rounds()[-1]["accuracy"] == 1
    assert RunFolder(tmp_path).read("partition.json") == {
        "partition": "local",
        "num_clients": 2,
        "held_out_fraction": 0.1,
        "test_class_counts": [20, 20, 20],
    }
    assert "differ from the server's" not in caplog.text
    assert "Partition local" in caplog.text
    assert "its own HTTP request" not in caplog.text


@pytest.mark.usefixtures("_both_runtimes")
def test_a_site_builds_the_initial_model_from_the_servers_spec(tmp_path):
    server = write_file(tmp_path / "wide", [0, 1, 2], width=64)
    site, sizes = write_file(tmp_path / "a", [1], width=64), {}
    for how in "sent", "seed":
        task = {"dataset": server, "model": "mlp", "out": str(tmp_path / how)}
        settings = create_settings(tmp_path, initial_model=how, num_rounds=2, **task)
        run_sites(settings, site)
        sizes[how] = RunFolder(tmp_path / how).read_rounds()[1]["bytes_down"]
    assert sizes["seed"] < sizes["sent"] / 4


def test_a_site_whose_file_is_sorted_trains_on_its_rare_class(tmp_path):
    site = write_file(tmp_path / "a", [0] * 6 + [1] * 54)
    _, y = load_site(create_settings(tmp_path), site)
    assert set(y.tolist()) == {0, 1}


def test_a_site_is_not_split_and_has_the_servers_scaling(tmp_path):
    x, y = load_site(create_settings(tmp_path), write_file(tmp_path / "a", [2], 51))
    assert y.tolist() == [2] * 54
    torch.testing.assert_close(x, torch.tensor([[0, 0, 0.2, 0]] * 54))


@pytest.mark.parametrize("changes", [{"dtype": np.float32}, {"width": 5}])
def test_a_site_with_other_samples_is_rejected(changes, tmp_path, caplog):
    with pytest.raises(SimulationError, match="another shape or dtype"):
        load_site(create_settings(tmp_path), write_file(tmp_path / "a", [1], **changes))
    assert "expected uint8 of shape (4,)" in caplog.text


def test_folders_are_matched_by_name(tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "path", list(sys.path))
    for site, classes in {"server": [0, 1, 2], "node": [1, 2]}.items():
        for c in classes:
            (folder := tmp_path / site / NAMES[c]).mkdir(parents=True)
            for name in "a.png", "b.png":
                Image.new("L", (5, 5), c).save(folder / name)
    (file := tmp_path / "site_folders.py").write_text(
        "from torch.utils.data import DataLoader\n"
        "from torchvision.datasets import ImageFolder\n"
        "def server(): return {'test': ImageFolder('server')}\n"
        "def node(): return DataLoader(ImageFolder('node'))\n"
    )
    settings = create_settings(tmp_path, dataset=f"{file}:server")
    x, y = load_site(settings, f"{file}:node")
    assert (255 * x[:, 0, 0, 0]).round().tolist() == y.tolist()


def test_labels_that_a_missing_class_may_have_shifted_are_rejected():
    server = Classes(("0", "1", "2"))
    assert Classes(("0", "1"), ("1", "2")).match(server) == [1, 2]
    assert Classes(("2",)).match(Classes(server.labels, ("a", "b", "c"))) == [2]
    for own in Classes(("0", "1"), ("b", "c")), Classes(("0", "1"), label_width=2):
        with pytest.raises(SimulationError, match="the server's"):
            own.match(server)


def test_only_the_nodes_log_names_an_unknown_label(tmp_path, caplog):
    with pytest.raises(SimulationError, match="unknown to the server") as raised:
        load_site(create_settings(tmp_path), write_file(tmp_path / "a", [1, 3]))
    assert "secret" not in str(raised.value)
    assert raised.value.__context__ is None
    assert "found 'secret'" in caplog.text


@pytest.mark.parametrize(
    ("classes", "num_warnings"),
    [([0, 1, 2], 0), pytest.param([1, 2], 1, id="other classes")],
)
@pytest.mark.usefixtures("_both_runtimes")
def test_the_server_warns_of_other_data(classes, num_warnings, tmp_path, caplog):
    settings = create_settings(tmp_path, partition="iid")
    own = write_file(tmp_path / "a", classes)
    grid = LoopbackGrid(app, 2, run_config=settings.to_run_config() | {"dataset": own})
    run_federated(grid, settings)
    assert caplog.text.count("partition='local'") == num_warnings
    assert RunFolder(tmp_path).read_rounds()[-1]["accuracy"] >= len(classes) / 3


@pytest.mark.usefixtures("_both_runtimes")
@pytest.mark.parametrize(
    "changes", [{}, pytest.param(FEDBUFF, id="fedbuff"), FEDBUFF | {"uplink": "none"}]
)
def test_the_server_warns_of_a_dataset_that_is_not_used(changes, tmp_path, caplog):
    settings = create_settings(tmp_path, partition="iid", **changes)
    run_sites(settings, settings.dataset, write_file(tmp_path / "a", [1, 2]))
    assert caplog.text.count("partition='local'") == 1


@pytest.mark.parametrize(
    "change", [{"dtype": "load"}, {"form": "auto"}, {"shape": 3}, {"labels": [1]}]
)
def test_an_invalid_spec_is_rejected(change):
    record = decide_task(Settings()).spec.to_record()
    record.update(change)
    with pytest.raises(SimulationError, match="invalid record"):
        TaskSpec.from_record(record)
