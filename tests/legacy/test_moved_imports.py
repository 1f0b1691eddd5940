"""The manual's table of moved imports is correct for the installed Flower."""

import re
from inspect import signature
from pathlib import Path
from pkgutil import resolve_name

import pytest
from flwr.server.client_proxy import ClientProxy
from flwr.server.server import Server, fit_clients

PAGE = (Path(__file__).parents[2] / "docs" / "how-to" / "legacy-api.md").read_text(
    "utf-8"
)
ROWS = re.findall(r"^\| (`flwr\..*) \| (.*) \|$", PAGE, re.MULTILINE)
#: The replacement of each old module or name in the table.
MOVES = {
    old: new.strip("`") if new[0] == "`" else old.replace("flwr", "flwr.compat")
    for cell, new in ROWS
    for old in re.findall(r"`(flwr[\w.]+)`", cell)
}
#: What apps import from the old modules; an old name stands for itself.
NAMES = {
    "parameter": "ndarrays_to_parameters parameters_to_ndarrays",
    "context": "Context",
    "message": "Error Message Metadata",
    "record": "Array ArrayRecord ConfigRecord MetricRecord RecordDict "
    "ConfigsRecord MetricsRecord ParametersRecord RecordSet array_from_numpy",
    "client": "Client",
    "numpy_client": "NumPyClient",
    "app": "start_client start_numpy_client",
    "typing": "ClientFn ClientFnExt",
    "utils": "make_ffn",
    "client_app": "ClientApp",
    "comms_mods": "arrays_size_mod message_size_mod",
    "parameters_size_mod": "arrays_size_mod",
    "serverapp_components": "ServerAppComponents",
    "server_app": "ServerApp",
    "grid": "Grid",
    "driver": "Grid",
    "differential_privacy": "compute_clip_model_update",
    "differential_privacy_constants": "KEY_CLIPPING_NORM KEY_NORM_BIT",
    "dp": "add_gaussian_noise clip_by_l2",
    "recorddict_compat": "recorddict_to_fitins",
    "dpfedavg_numpy_client": "DPFedAvgNumPyClient",
}


def test_the_table_has_the_imports_of_real_apps():
    assert NAMES.keys() <= {old.rpartition(".")[2] for old in MOVES}


@pytest.mark.parametrize("name", ["Mod", "ClientAppCallable"])
def test_the_types_of_a_mod_have_their_own_row(name):
    """They have not moved to the same module as the other names of their old one."""
    assert MOVES[f"flwr.client.typing.{name}"] == "flwr.clientapp.typing"


@pytest.mark.parametrize(("old", "new"), MOVES.items())
def test_an_old_import_fails_and_its_replacement_works(old, new):
    last = old.rpartition(".")[2]
    for name in NAMES.get(last, last).split():
        resolve_name(f"{new}:{name}")
    with pytest.raises((AttributeError, ImportError)):
        resolve_name(old)


@pytest.mark.parametrize(
    ("function", "argument"),
    [
        (ClientProxy.fit, "group_id"),
        (fit_clients, "group_id"),
        (Server._get_initial_parameters, "server_round"),
    ],
)
def test_the_listed_arguments_are_required(function, argument):
    parameter = signature(function).parameters[argument]
    assert parameter.default is parameter.empty
    assert re.search(rf"{function.__name__}\([^)]*{argument}", PAGE)
