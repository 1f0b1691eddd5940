"""A `CompressedClient` behind `CompressionMod` warns of its ineffective arguments."""

import pytest
from flwr.clientapp import ClientApp

from fl_lowrank.clients import CompressedClient, CompressionMod, run_log
from fl_lowrank.strategies import Compressed
from tests.support.legacy_entry_points import run_server_app
from tests.support.legacy_runs import Quadratic, fedavg, initial_model
from tests.support.small_runs import logged, partition_of


@pytest.fixture(autouse=True)
def forget_earlier_warnings(monkeypatch):
    monkeypatch.setattr(run_log, "_logged", {})


@pytest.fixture
def settings(tmp_path):
    return {
        "initial_arrays": initial_model(),
        "gradient": lambda parameters, message, context: {},
        "memory": str(tmp_path),
        "device": "cpu",
    }


def list_warnings(mods, choose_arguments):
    def client_fn(context):
        client = Quadratic(partition_of(context))
        return CompressedClient(client, **choose_arguments(context))

    strategy = Compressed(fedavg(), "f16()", downlink=False)
    with logged() as lines:
        run_server_app(strategy, ClientApp(client_fn, mods), 1)
    return [line for line in lines if line.startswith("CompressedClient")]


def test_one_warning_names_every_argument_for_the_mod(settings):
    (warning,) = list_warnings([CompressionMod()], lambda _: settings | {"name": "a"})
    arguments = "initial_arrays=..., gradient=..., memory=..., device=..."
    assert f"mods=[CompressionMod({arguments})]" in warning
    assert "name=" in warning
    assert "partition-id" in warning


def test_an_argument_that_differs_from_the_mods_is_named_alone(settings, tmp_path):
    own = settings | {"memory": str(tmp_path / "own")}
    (warning,) = list_warnings([CompressionMod(**settings)], lambda _: own)
    assert warning.endswith("memory=. Instead, write mods=[CompressionMod(memory=...)]")


@pytest.mark.parametrize("case", ["no mod", "same settings", "no settings"])
def test_settings_that_take_effect_give_no_warning(case, settings):
    mods = [] if case == "no mod" else [CompressionMod(**settings)]
    own = {"initial_arrays": False} if case == "no settings" else settings
    assert not list_warnings(
        mods, lambda context: own | {"context": context, "name": partition_of(context)}
    )
