"""The manual's table of moved imports is correct for the installed Flower."""

from __future__ import annotations

import re
from inspect import signature
from pathlib import Path
from pkgutil import resolve_name

import pytest
from flwr.server.client_proxy import ClientProxy
from flwr.server.server import Server, fit_clients

PAGE = (Path(__file__).parents[2] / "docs" / "legacy-api.md").read_text("utf-8")
ROWS = re.findall(r"^\| (`flwr\..*`) \| `(from .*)` \|$", PAGE, re.MULTILINE)


def test_the_table_has_the_imports_of_real_apps():
    listed = "".join(old for old, _ in ROWS)
    for name in "common.parameter", "client.client", "client.numpy_client":
        assert f"`flwr.{name}`" in listed


@pytest.mark.parametrize(("old", "new"), ROWS)
def test_an_old_import_fails_and_its_replacement_works(old, new):
    exec(new, {})
    for name in re.findall(r"`([\w.]+)`", old):
        with pytest.raises((AttributeError, ImportError)):
            resolve_name(name)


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
