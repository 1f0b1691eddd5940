"""The legacy API over gRPC, on Ray and with ``flwr run``."""

import json
import re
from contextlib import ExitStack

import numpy as np
import pytest

from simulations.runner.local import answers, free_port
from simulations.runner.superlink import CONNECTION, LocalSuperLink
from tests.deployment.federation import Federation
from tests.deployment.node import wait_for
from tests.support import legacy_programs as programs
from tests.support import legacy_secure
from tests.support.legacy_entry_points import ROOT, started
from tests.support.legacy_runs import (
    NUM_CLIENTS,
    distance,
    fedavg,
    initial_model,
    plain,
    train,
)

PROJECT = """
[project]
name = "legacy-app"
version = "1.0.0"
description = ""
dependencies = []

[tool.flwr.app]
publisher = "fl-lowrank"

[tool.flwr.app.components]
serverapp = "components:server_app"
clientapp = "components:{client_app}"

[tool.flwr.app.config]
path = "{path}"
num-clients = {num_clients}
num-rounds = {num_rounds}
"""


@pytest.fixture
def importable_tests(monkeypatch):
    """Let subprocesses import from the repository, whatever their working directory."""
    monkeypatch.setenv("PYTHONPATH", str(ROOT))


def run_over_grpc(log, server, clients, port, cwd=ROOT):
    with ExitStack() as stack:
        process = stack.enter_context(started(log, *server, cwd=cwd))
        wait_for(lambda: answers(port) or process.poll() is not None, "server is up")
        for client in clients:
            stack.enter_context(started(log, *client, cwd=cwd))
        assert process.wait() == 0, log.read_text("utf-8")


def run_program_over_grpc(folder, join, num_rounds, timeout=0.0):
    port, program = free_port(), ("-m", programs.__name__)
    address, path = f"127.0.0.1:{port}", folder / "report.json"
    server = *program, "serve", address, path, num_rounds, timeout
    clients = [(*program, join, address, i) for i in range(NUM_CLIENTS)]
    run_over_grpc(folder / "log.txt", server, clients, port)
    return path


def check_report(path, proxy, num_rounds, num_clients=NUM_CLIENTS, counts=None):
    """Compare a server's report with plain FedAvg."""
    report = json.loads(path.read_text())
    assert report["counts"] == (counts or [[num_clients, 0]] * num_rounds)
    assert report["proxies"] == [proxy]
    assert len(report["clients"]) == num_clients
    first, *_, last = report["rounds"]
    to_train = first["bytes_down"] - first["bytes_down_evaluate"]
    assert to_train < first["bytes_up_dense"] / 10  # clients have the first model
    assert last["bytes_up"] < last["bytes_up_dense"] / 5
    assert last["bytes_down"] < last["bytes_down_dense"] / 5
    strategy = fedavg(num_clients=num_clients)
    expected, _ = train(strategy, plain(count=num_clients), num_rounds)
    error = distance([np.array(x) for x in report["model"]], expected)
    assert error < (0.2 if counts else 0.05) * distance(initial_model(), expected)


def test_start_server_with_clients_in_their_own_processes(tmp_path):
    check_report(run_program_over_grpc(tmp_path, "join", 4), "GrpcClientProxy", 4)


def test_clients_that_raise_or_time_out_reconnect_over_grpc(tmp_path):
    path = run_program_over_grpc(
        tmp_path, "join_and_reconnect", 8, programs.ROUND_TIMEOUT
    )
    counts = [[3, 0], [2, 1], [2, 1]] + [[3, 0]] * 5
    check_report(path, "GrpcClientProxy", 8, counts=counts)


@pytest.mark.usefixtures("importable_tests")
def test_the_example_reaches_its_accuracy_and_compression_ratio(tmp_path):
    port, log = free_port(), tmp_path / "log.txt"
    address = "--address", f"127.0.0.1:{port}"
    clients = [("client.py", i, *address) for i in range(2)]
    folder = ROOT / "examples" / "numpy-client"
    run_over_grpc(log, ("server.py", *address), clients, port, folder)
    text = log.read_text("utf-8")
    assert float(re.findall(r"Accuracy: ([\d.]+)", text)[-1]) > 0.85
    assert float(re.findall(r"ratio ([\d.]+)x", text)[-1]) > 20


@pytest.mark.usefixtures("importable_tests")
def test_start_simulation_on_ray(tmp_path):
    path, log = tmp_path / "report.json", tmp_path / "log.txt"
    with started(log, "-m", programs.__name__, "simulate", path, 4) as process:
        assert process.wait() == 0, log.read_text("utf-8")
    check_report(path, "RayActorClientProxy", 4)


def make_app(folder, module=programs, **fields):
    """Write an app for ``flwr run``; return its folder and the path of its report."""
    app, path = folder / "app", folder / "report.json"
    app.mkdir()
    (app / "pyproject.toml").write_text(PROJECT.format(path=path.as_posix(), **fields))
    names = "server_app", fields["client_app"]
    lines = [f"import {module.__name__} as p", *(f"{n} = p.{n}" for n in names)]
    (app / "components.py").write_text("\n".join(lines))
    return str(app), path


@pytest.mark.timeout(1800)
@pytest.mark.usefixtures("importable_tests")
def test_flwr_run_in_simulation(tmp_path):
    app, path = make_app(tmp_path, client_app="modded_app", num_clients=3, num_rounds=3)
    log, size = tmp_path / "run.txt", "num-supernodes=3 client-resources-num-cpus=1"
    with LocalSuperLink(tmp_path / "superlink.txt") as link:
        arguments = "run", app, CONNECTION, "--stream", "--federation-config", size
        link.start_flwr(*arguments, log_path=log).wait()
    assert path.exists(), log.read_text("utf-8")
    check_report(path, "GridClientProxy", 3)


@pytest.mark.timeout(1800)
@pytest.mark.usefixtures("importable_tests")
def test_flwr_run_in_deployment(tmp_path):
    fields = {"client_app": "wrapping_app", "num_clients": 2, "num_rounds": 2}
    app, path = make_app(tmp_path, **fields)
    with Federation(tmp_path, 2, num_cold_nodes=1) as federation:
        federation.start_nodes()
        arguments = "run", app, CONNECTION, "--stream"
        federation.link.start_flwr(*arguments, log_path=federation.log_path).wait()
    assert path.exists(), federation.read_log()
    check_report(path, "GridClientProxy", 2, num_clients=2)
    assert all(any(node.state_folder.rglob("*.full")) for node in federation.nodes)


@pytest.mark.timeout(1800)
@pytest.mark.usefixtures("importable_tests")
def test_a_secure_sum_overflows_in_a_deployment(tmp_path):
    fields = {"client_app": "client_app", "num_clients": 3, "num_rounds": 3}
    app, path = make_app(tmp_path, legacy_secure, **fields)
    with Federation(tmp_path, 3) as federation:
        federation.start_nodes()
        arguments = "run", app, CONNECTION, "--stream"
        federation.link.start_flwr(*arguments, log_path=federation.log_path).wait()
    assert path.exists(), federation.read_log()
    report = json.loads(path.read_text())
    _, second, third = report["rounds"]
    assert second["bytes_up"] < second["bytes_up_dense"] / 6
    assert third["bytes_up_evaluate"] > second["bytes_up_evaluate"] == 0
    assert report["error"] < 1e-4


@pytest.mark.timeout(1800)
@pytest.mark.usefixtures("importable_tests")
def test_the_example_of_secure_aggregation_runs_on_ray(tmp_path):
    app = str(ROOT / "examples" / "secure-aggregation")
    log, size = tmp_path / "run.txt", "num-supernodes=5 client-resources-num-cpus=1"
    with LocalSuperLink(tmp_path / "superlink.txt") as link:
        arguments = "run", app, CONNECTION, "--stream", "--federation-config", size
        link.start_flwr(*arguments, log_path=log).wait()
    text = log.read_text("utf-8")
    assert float(re.findall(r"'accuracy': ([\d.]+)", text)[-1]) > 0.8, text
    assert float(re.findall(r"compression ratio ([\d.]+)x", text)[-1]) > 6, text
