"""Sites with their own files, on a real SuperLink."""

import numpy as np
import pytest
from sklearn.datasets import load_digits

from simulations.config import Settings
from simulations.runner.app_folder import write_app
from tests.deployment.federation import Federation

pytestmark = pytest.mark.timeout(1800)


@pytest.mark.parametrize(("initial_model", "num_nodes"), [("seed", 2), ("sent", 3)])
def test_a_site_may_lack_a_class(initial_model, num_nodes, tmp_path):
    """The second site lacks class 0, and a third has a label of its own."""
    x, y = load_digits(n_class=4, return_X_y=True)
    x, part = x / 16, np.arange(len(y)) % 3
    for name, rows in ("server", part == 2), (0, part == 0), (1, (part == 1) & (y > 0)):
        np.savez(tmp_path / f"{name}.npz", x=x[rows], y=y[rows])
    np.savez(tmp_path / "2.npz", x=x[:20], y=["rare disease"] * 20)
    dataset, app = str(tmp_path / "server.npz"), tmp_path / "app"
    write_app(app, Settings(dataset=dataset, model="mlp", partition="local"))
    config = {"num-rounds": 2, "fraction-evaluate": 0.0, "local-epochs": 5}
    with Federation(tmp_path, num_nodes) as federation:
        for index, node in enumerate(federation.nodes):
            node.add_config(f"dataset='{tmp_path / f'{index}.npz'}'")
        federation.start_nodes()
        federation.start_run(app, config | {"initial-model": initial_model})
        assert federation.wait_for_end() == "finished:completed", federation.read_log()
    _, first, last = federation.results.read_rounds()
    assert last["accuracy"] > 0.9
    assert first["num_lost"] == last["num_lost"] == num_nodes - 2
    assert "label_counts" not in federation.results.read("partition.json")
    if initial_model == "seed":
        assert first["bytes_down"] < first["bytes_down_dense"] / 30
    else:
        log = federation.read_log() + (tmp_path / "superlink.txt").read_text("utf-8")
        assert "unknown to the server" in log
        assert "rare disease" not in log
        assert "rare disease" in federation.nodes[2].log_path.read_text("utf-8")
