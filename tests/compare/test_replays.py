"""A paired run resolves ``replays="auto"`` as the app would with the wrapper."""

from __future__ import annotations

import pytest
from flwr.clientapp import ClientApp
from flwr.server import ServerAppComponents, SimpleClientManager
from flwr.server.strategy import FedAvg
from flwr.serverapp import ServerApp

from fl_lowrank.clients import CompressionMod
from fl_lowrank.compare.legacy import run_server
from fl_lowrank.compare.pairing import Pairing
from fl_lowrank.strategies import Compressed
from fl_lowrank.strategies.running.run import Run
from fl_lowrank.tools.testing import LoopbackGrid
from tests.compare import app

pytestmark = pytest.mark.ci


class OwnManager(SimpleClientManager):
    pass


class OwnSampling(FedAvg):
    def configure_fit(self, *args, **kwargs):
        return super().configure_fit(*args, **kwargs)


class OwnAggregation(FedAvg):
    def aggregate_fit(self, *args, **kwargs):
        return super().aggregate_fit(*args, **kwargs)


@pytest.fixture
def runs(monkeypatch):
    found = []

    def create(run, *args, create=Run.__init__, **kwargs):
        create(run, *args, **kwargs)
        found.append(run)

    monkeypatch.setattr(Run, "__init__", create)
    return found


@pytest.mark.parametrize(
    "form", ["strategy", "fedbuff", "workflow", "start", "loop", "server"]
)
def test_apps(form, runs, tmp_path):
    config = {"form": form, "files": False, "own": str(tmp_path), "defaults": True}
    LoopbackGrid(app.client, 2, run_config=config).run_app(app.server)
    with Pairing({}, 0) as pairing:
        grid = pairing.connect(app.client, 2, run_config=config | {"own": ""})
        grid.run_app(pairing.wrap_loop(app.server) if form == "loop" else app.server)
    assert {run.replays for run in runs} == {
        form in ("strategy", "fedbuff", "workflow")
    }
    assert pairing.record.has_wrapper


@pytest.mark.parametrize(
    ("build", "expected"),
    [
        (lambda wrap: {"strategy": wrap(OwnAggregation())}, True),
        (lambda wrap: {"strategy": wrap(OwnSampling())}, False),
        (
            lambda wrap: {"strategy": wrap(FedAvg()), "client_manager": OwnManager()},
            False,
        ),
        (lambda wrap: {"server": app.OwnServer(wrap(FedAvg()))}, False),
        (lambda _: {"strategy": Compressed(OwnSampling(), replays=True, seed=0)}, True),
        (lambda _: {"strategy": Compressed(FedAvg(), replays=False, seed=0)}, False),
    ],
)
def test_scripts(build, expected, runs):
    def client_fn(context):
        return app.Client(context).to_client()

    server = ServerApp(server_fn=lambda _: ServerAppComponents(**build(Compressed)))
    LoopbackGrid(ClientApp(client_fn, [CompressionMod()]), 2).run_app(server)
    with Pairing({}, 0) as pairing:
        run_server(pairing.connect(ClientApp(client_fn), 2), build(lambda inner: inner))
    assert [run.replays for run in runs] == [expected] * 2
