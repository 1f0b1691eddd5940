"""Without Flower's legacy API, or without our package for it, only its names fail."""

import subprocess
import sys

import pytest

from tests.support.sources import ROOT

WITHOUT = """
import sys
import flwr.app, flwr.clientapp, flwr.serverapp
from flwr.serverapp.strategy import FedAvg
sys.modules.update(dict.fromkeys(sys.argv[1:]))  # importing these now fails
from fl_lowrank.clients import CompressedClient
from fl_lowrank.errors import MissingPackageError
from fl_lowrank.strategies import Compressed
from tests.support.small_runs import train

assert train(Compressed(FedAvg()), num_rounds=2).arrays
for wrap in (CompressedClient, Compressed):
    try:
        wrap(type("Legacy", (), {"aggregate_fit": None})())
    except MissingPackageError as error:
        print(error)
"""
AS_INSTALLED = """
import sys
import fl_lowrank.legacy.client, fl_lowrank.legacy.mod
assert not any(name.endswith(("clients", "strategies")) for name in sys.modules)
"""


@pytest.mark.parametrize(
    "modules", [["fl_lowrank.legacy"], ["flwr.client", "flwr.server.strategy"]]
)
def test_only_the_legacy_names_fail(modules):
    command = [sys.executable, "-c", WITHOUT, *modules]
    errors = subprocess.check_output(command, cwd=ROOT, text=True).splitlines()
    assert len(errors) == 2
    assert all("expected the legacy API in Flower" in error for error in errors)


def test_the_package_imports_no_higher_layer():
    subprocess.run([sys.executable, "-c", AS_INSTALLED], cwd=ROOT, check=True)
