"""``--ray-address``: a head and a worker node with separate temporary folders."""

import os
import shutil
import subprocess
import sys
import tempfile
import uuid
from collections.abc import Iterator
from pathlib import Path

import pytest

from fl_lowrank.clients.storage.base import VARIABLE
from fl_lowrank.clients.storage.default import LARGE_BYTES
from simulations.runner.cluster import check_cluster
from simulations.runner.local import command, free_port
from simulations.runner.local_ray import THIS_MACHINE_ONLY
from simulations.runner.processes import MARK, stop_marked_processes
from simulations.storage.results import RunFolder
from tests.support.simulation_runs import run

pytestmark = pytest.mark.timeout(1200)

HOST = "127.0.0.2"
#: The model is so large that clients on one machine would use its temporary folder.
SETTINGS = (
    *("--model", "resnet18-narrow", "--num-clients", "3", "--train-samples", "40"),
    *("--num-rounds", "4", "--local-steps", "1", "--fraction-evaluate", "0"),
    *("--uplink", "topk(fraction=0.01)", "--downlink", "topk(fraction=0.01)"),
    *("--evaluate-every", "4", "--name", "run"),
)


@pytest.fixture(scope="module")
def cluster() -> Iterator[str]:
    """Start two Ray nodes with one core each, and yield the address of the head."""
    root = Path(tempfile.mkdtemp(prefix="ray-"))  # short, for the paths of sockets
    port, mark = free_port(), uuid.uuid4().hex
    # Ray would replace 127.0.0.1 with the machine's network address.
    address = f"{HOST}:{port}"
    head = ["--head", f"--port={port}", "--include-dashboard=false"]
    head.append(f"--ray-client-server-port={free_port()}")
    nodes = {"a": [*head, f"--temp-dir={root / 'r'}"], "b": [f"--address={address}"]}
    start = [command("ray"), "start", f"--node-ip-address={HOST}"]
    try:
        for name, options in nodes.items():
            (root / name).mkdir()
            omitted = VARIABLE, *THIS_MACHINE_ONLY
            environment = {k: v for k, v in os.environ.items() if k not in omitted}
            environment |= {MARK: mark, "TMPDIR": str(root / name)}
            ports = ["--min-worker-port=0", "--max-worker-port=0"]
            ports.append(f"--dashboard-agent-listen-port={free_port()}")
            size = ["--num-cpus=1", "--object-store-memory=100000000"]
            subprocess.run(
                [*start, *options, *ports, *size],
                cwd=root / name,
                env=environment,
                check=True,
            )
        yield address
    finally:
        stop_marked_processes(mark)
        shutil.rmtree(root, ignore_errors=True)


def results(folder: Path) -> list[tuple[object, ...]]:
    keys = ("bytes_up", "bytes_down", "nmse", "num_replies", "loss")
    rounds = RunFolder(folder / "runs" / "run").read_rounds()
    return [tuple(entry.get(key) for key in keys) for entry in rounds]


@pytest.fixture(scope="module")
def on_one_machine(
    tmp_path_factory: pytest.TempPathFactory,
) -> list[tuple[object, ...]]:
    folder = tmp_path_factory.mktemp("one")
    ended = run(folder, *SETTINGS, "--engine", "loopback")
    assert ended.exit_code == 0, ended
    first = RunFolder(folder / "runs" / "run").read_rounds()[1]
    assert first["bytes_up_dense"] > 3 * LARGE_BYTES
    return results(folder)


@pytest.mark.skipif(sys.platform != "linux", reason="Ray clusters need Linux")
@pytest.mark.parametrize("has_folder", [False, True])
def test_two_nodes_train_the_same_model_as_one(
    tmp_path: Path,
    cluster: str,
    on_one_machine: list[tuple[object, ...]],
    has_folder: bool,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    for name in THIS_MACHINE_ONLY:
        monkeypatch.delenv(name)
    shared = tmp_path / "shared"
    environment = {VARIABLE: str(shared) if has_folder else ""}
    ended = run(tmp_path, *SETTINGS, "--ray-address", cluster, environment=environment)
    assert ended.exit_code == 0, ended
    assert results(tmp_path) == on_one_machine
    assert len(list(shared.glob("*.memory/*-marker-*"))) == 3 * has_folder
    check_cluster(cluster)  # the cluster outlives the run
