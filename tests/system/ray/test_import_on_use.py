"""Names that are imported on first use work in a Ray actor."""

import os
from pathlib import Path

import pytest
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.strategies import Compressed
from simulations.runner import local_ray
from tests.support.imported_modules import (
    list_imports,
    record_last_round,
)


def test_first_use_in_a_ray_actor(tmp_path: Path) -> None:
    pytest.importorskip("ray")
    code = """
import ray
from fl_lowrank.clients import CompressionMod
from tests.support.bare_client import train

@ray.remote
class Actor:
    def serve(self, call, mod):
        return "fl_lowrank.types" in sys.modules, train(call, mod)

ray.init(num_cpus=1, include_dashboard=False)
actor = Actor.remote()
assert ray.get(actor.serve.remote(given, CompressionMod())) == (False, "fl-lowrank/1")
"""
    home = tmp_path / "home"
    local_ray.make_home(home)
    environment = local_ray.local_environment(os.environ, home) | local_ray.NO_REPORTS
    calls = record_last_round(Compressed(FedAvg(fraction_evaluate=0.0), seed=0))
    modules = list_imports(code, calls[0], env=environment)
    assert "fl_lowrank.types" not in modules
