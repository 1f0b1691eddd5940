"""Flower's private names exist, may be missing, and are imported by one module only.

``tests/unit/strategies/nodes/test_nonblocking_grid.py`` covers the private names of
``HttpGrid`` that the non-blocking pull uses.
"""

import ast
import json
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import replace
from importlib import import_module
from operator import attrgetter
from types import SimpleNamespace

import numpy as np
import pytest
from flwr.app import Array, Error, Message, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.errors import MissingPackageError
from fl_lowrank.flower import internals, lazy_record, private_names
from fl_lowrank.flower.compatibility import LAST_TESTED, PrivateFunction
from fl_lowrank.flower.internals import HTTP_GRID_MODULE, PRIVATE_NAMES
from fl_lowrank.strategies import Compressed, CompressedGrid
from fl_lowrank.strategies.incoming import matching
from fl_lowrank.strategies.nodes.grid_traits import needs_liveness_polling
from fl_lowrank.strategies.nodes.nonblocking_grid import with_nonblocking_pull
from fl_lowrank.strategies.nodes.server_errors import retry_on_server_errors
from fl_lowrank.tools.testing import LoopbackGrid, loop_clock
from fl_lowrank.tools.testing.transport import set_metadata
from tests.support.missing_names import (
    expect_one_warning,
    renamed_in_source,
    renaming_local,
)
from tests.support.small_runs import logged, quadratic_app, train
from tests.support.sources import ROOT, list_nodes

INTERNALS = "fl_lowrank/flower/internals.py"
FOLDERS = (
    *("fl_lowrank", "clients", "strategies", "compare", "simulations"),
    *("benchmarks", "examples", "tests"),
)
#: The modules that Flower documents as public.
PUBLIC = {
    "flwr",
    *("flwr.app", "flwr.clientapp", "flwr.clientapp.mod"),
    *("flwr.serverapp", "flwr.serverapp.strategy", "flwr.simulation"),
    "flwr.server.strategy",  # the legacy API
}
#: Files that use the legacy API, and will be deleted when Flower removes it.
LEGACY = (
    "strategies/legacy/",
    "fl_lowrank/legacy/",
    "compare/running/legacy.py",
    "tests/behavior/apps/test_families.py",
    "tests/behavior/apps/test_unchanged_legacy_objects.py",
    "tests/behavior/arrays/test_dtypes.py",
    "tests/behavior/arrays/test_first_copies.py",
    "tests/behavior/arrays/test_unnamed_arrays.py",
    "tests/behavior/byte_limits/test_limits_that_fail.py",
    "tests/behavior/compare/",
    "tests/behavior/deployment/test_legacy_crashes.py",
    "tests/behavior/deployment/test_small_objects.py",
    "tests/behavior/downlink/test_offered_parameters.py",
    "tests/behavior/fault_tolerance/test_invalid_legacy_messages.py",
    "tests/behavior/fault_tolerance/test_legacy_failures.py",
    "tests/behavior/fault_tolerance/test_lost_state.py",
    "tests/behavior/legacy_api/",
    "tests/behavior/privacy/test_deprecated_dp.py",
    "tests/behavior/privacy/test_isolation.py",
    "tests/behavior/privacy/test_legacy_owners.py",
    "tests/behavior/privacy/test_other_clients.py",
    "tests/behavior/privacy/test_personal_names.py",
    "tests/behavior/privacy/test_withheld_messages.py",
    "tests/behavior/resuming/test_flower_types.py",
    "tests/behavior/secure_aggregation/",
    "tests/behavior/settings/test_front_ends.py",
    "tests/conversations/legacy.py",
    "tests/generated/",
    "tests/support/compared_",
    "tests/support/legacy_",
    "tests/support/limited_fleet.py",
    "tests/support/list_apps.py",
    "tests/support/published_apps.py",
    "tests/system/processes/test_compare_out_folder.py",
    "tests/trained/runs.py",
    "tests/unit/compare/",
    "tests/unit/fl_lowrank/legacy/test_client.py",
    "tests/unit/strategies/nodes/test_message_ids.py",
    "tests/unit/strategies/test_unit_testing.py",
    "examples/numpy-client/",
    "examples/secure-aggregation/",
    "benchmarks/legacy",
    "benchmarks/apps/legacy",
    "benchmarks/tasks/legacy",
)
#: Tests that need Flower's internals to compare with its own behavior.
MAY_USE_INTERNALS = {
    "tests/unit/package/test_hub.py",
    "tests/releases/app.py",
    "tests/releases/changing_client.py",
    "tests/releases/federation.py",
    "tests/unit/clients/storage/test_state_format.py",
    "tests/unit/simulations/runner/test_exporting.py",
    "tests/unit/simulations/runner/test_flower.py",
    "tests/behavior/downlink/test_downlink.py",
    "tests/support/superlink_grid.py",
    "tests/unit/strategies/nodes/test_nonblocking_grid.py",
    "tests/unit/strategies/nodes/test_simulated.py",
    "tests/behavior/settings/test_none.py",
}


def imported(source: str) -> Iterator[tuple[str, str, int]]:
    """Yield module, name and line number of each import from Flower."""
    for node in list_nodes(source) if "flwr" in source else ():
        if isinstance(node, ast.Import):
            found = [(alias.name, "", node.lineno) for alias in node.names]
        elif isinstance(node, ast.ImportFrom) and not node.level:
            found = [(node.module or "", a.name, node.lineno) for a in node.names]
        else:
            continue
        yield from (f for f in found if f[0].partition(".")[0] == "flwr")


@pytest.mark.parametrize("key", PRIVATE_NAMES)
def test_private_name_exists_in_flower(key: str) -> None:
    entry = PRIVATE_NAMES[key]
    assert getattr(internals, key) is getattr(import_module(entry.module), entry.name)


def test_private_imports_have_a_fallback_or_an_error() -> None:
    source = (ROOT / INTERNALS).read_text("utf-8")
    private = {(m, name) for m, name, _ in imported(source) if m not in PUBLIC}
    guarded = {(entry.module, entry.name) for entry in PRIVATE_NAMES.values()}
    assert private - guarded == {("flwr.proto.message_pb2", "PullObjectRequest")}


def test_protocol_constants_equal_flowers() -> None:
    constants = import_module("flwr.common.constant")
    ours, flowers = (
        {name: code for name, code in vars(codes).items() if name.isupper()}
        for codes in (internals.ErrorCode, constants.ErrorCode)
    )
    assert ours.pop("MESSAGE_UNAVAILABLE") not in flowers.values()
    assert flowers.items() >= ours.items()
    assert constants.SUPERLINK_NODE_ID == internals.SUPERLINK_NODE_ID
    system = import_module("flwr.supercore.constant").SYSTEM_MESSAGE_TYPE
    assert system == internals.SYSTEM_MESSAGE_TYPE


def test_the_last_tested_flower_is_the_pinned_one() -> None:
    assert f"\nflwr=={LAST_TESTED}." in (ROOT / "constraints.txt").read_text("utf-8")


@pytest.mark.parametrize("key", PRIVATE_NAMES)
@pytest.mark.parametrize("removed", ["name", "module"])
def test_a_missing_name_falls_back_or_names_the_last_flower(
    key: str, removed: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    entry = PRIVATE_NAMES[key]
    if removed == "name":
        monkeypatch.delattr(import_module(entry.module), entry.name)
    else:
        monkeypatch.setitem(sys.modules, entry.module, None)
    if entry.fallback is None:
        with pytest.raises(MissingPackageError, match=f"{entry.name}.*{LAST_TESTED}"):
            getattr(internals, key)
    else:
        with expect_one_warning(entry.name):
            assert getattr(internals, key) is getattr(internals, key) is entry.fallback


#: Imports the package once for each name that is removed, and prints the outcomes.
IMPORTS = """
import importlib, json, sys
import flwr.clientapp, flwr.serverapp.strategy
from fl_lowrank.flower.internals import PRIVATE_NAMES

errors = {}
for key in sys.argv[1:]:
    entry = PRIVATE_NAMES[key]
    module = importlib.import_module(entry.module)
    value = vars(module).pop(entry.name)
    ours = ("fl_lowrank.flower", "fl_lowrank.tools.testing", "clients", "strategies")
    for name in [name for name in sys.modules if name.startswith(ours)]:
        del sys.modules[name]
    from clients import CompressedClient, CompressionMod, serving
    from strategies import Compressed, CompressedGrid, FedBuff
    try:
        importlib.import_module("fl_lowrank.tools.testing")
    except ImportError as error:
        errors[key] = str(error)
    setattr(module, entry.name, value)
print(json.dumps(errors))
"""


def test_clients_and_strategies_import_if_any_one_name_is_missing() -> None:
    command = [sys.executable, "-c", IMPORTS, *PRIVATE_NAMES]
    errors = json.loads(subprocess.check_output(command, cwd=ROOT, text=True))
    assert {"message_to_proto", "Run"} <= errors.keys()
    assert all(f"flwr=={LAST_TESTED}" in text for text in errors.values())


def test_error_replies_work_with_the_fallback(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        matching, "make_message", PRIVATE_NAMES["make_message"].fallback
    )
    grid = LoopbackGrid(ClientApp(), 1)
    request = Message(RecordDict(), grid.node_ids[0], "train")
    reply = Message(Error(0, "first"), reply_to=request)
    error = matching.error_reply(reply, "second")
    assert (error.error.reason, error.metadata) == ("second", reply.metadata)


def test_without_create_empty(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(internals.Run, "create_empty")
    with pytest.raises(MissingPackageError, match=r"Run\.create_empty"):
        PRIVATE_NAMES["Run"].load()


@pytest.mark.parametrize("field", ["run_id", "message_id", "src_node_id", "created_at"])
def test_without_a_field_of_metadata(field: str) -> None:
    message = Message(RecordDict(), LoopbackGrid(ClientApp(), 1).node_ids[0], "train")
    del vars(message.metadata)[f"_{field}"]
    with pytest.raises(MissingPackageError, match=f"_{field}.*{LAST_TESTED}"):
        set_metadata(message, **{field: 1})


def test_without_the_list_of_mods() -> None:
    app = quadratic_app()
    del app._mods  # the registered functions are already wrapped
    with expect_one_warning("_mods"):
        found = train(Compressed(FedAvg(), seed=0), app, num_nodes=2)
    assert found.arrays == train(Compressed(FedAvg(), seed=0), num_nodes=2).arrays


def test_without_the_app_programs(monkeypatch: pytest.MonkeyPatch) -> None:
    internals._check_app_programs.cache_clear()
    with logged() as lines:
        assert not internals.is_deployed()
    assert not lines
    internals._check_app_programs.cache_clear()
    monkeypatch.setattr(internals, "_APP_PROGRAMS", ("flwr-former-name",))
    with expect_one_warning("flwr-serverapp"):
        assert not internals.is_deployed()


FUNCTIONS = [x for x in vars(private_names).values() if isinstance(x, PrivateFunction)]


@pytest.mark.parametrize("entry", FUNCTIONS, ids=lambda entry: entry.name)
def test_each_renamed_local_or_function_gives_one_warning(
    entry: PrivateFunction, monkeypatch: pytest.MonkeyPatch
) -> None:
    with logged() as lines:
        replace(entry).check()  # a copy has not been checked yet
    assert not lines
    function = attrgetter(entry.name)(import_module(entry.module))
    for name, effect in entry.effects.items():
        with renaming_local(function, name), expect_one_warning(f"local {name} of"):
            with logged() as lines:
                replace(entry).check()
                replace(entry).check()
            assert effect in lines[0]
    monkeypatch.delattr(f"{entry.module}.{entry.name.partition('.')[0]}")
    with expect_one_warning(entry.name):
        replace(entry).check()


@pytest.mark.parametrize("name", private_names.SEND_AND_RECEIVE.effects)
def test_a_run_warns_of_a_renamed_local_of_the_polling_loop(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def run() -> object:
        grid = CompressedGrid(LoopbackGrid(quadratic_app(), 2), seed=0)
        return train(FedAvg(), grid=grid, num_rounds=2).arrays

    loop = import_module(private_names.LOOP_MODULE).send_and_receive
    monkeypatch.setattr(  # Flower passes keywords
        "flwr.serverapp.strategy.strategy.send_and_receive",
        lambda grid, messages, timeout: loop(grid, messages, timeout),
    )
    with renaming_local(loop, name), expect_one_warning(f"local {name} of"):
        arrays = run()
    assert arrays == run()


@pytest.mark.parametrize("name", ["monotonic", "sleep"])
def test_without_the_clock_of_the_loop(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr(f"{private_names.LOOP_MODULE}.{name}")
    with expect_one_warning(name):
        loop_clock._replace_clock()


def test_without_the_nodes_of_a_simulation() -> None:
    with expect_one_warning("InMemoryGrid.state.nodes"):
        assert internals.simulated_node_ids(type("InMemoryGrid", (), {})()) == []


def test_only_listed_names_are_reported_or_read_from_the_stack() -> None:
    users = {"warn_missing(": set(), "f_locals": set()}
    for folder in ("fl_lowrank", "clients", "strategies", "compare", "simulations"):
        for path in (ROOT / folder).rglob("*.py"):
            for word in filter(path.read_text("utf-8").__contains__, users):
                users[word].add(path.stem)
    assert users == {
        "warn_missing(": {"compatibility", "private_names"},
        "f_locals": {"internals", "node_wait", "polling_loop"},
    }


def test_without_activation_times() -> None:
    grid = SimpleNamespace(get_nodes=lambda: [SimpleNamespace(node_id=7)])
    with expect_one_warning("last_activated_at"):
        assert internals.activation_times(grid) == {7: ""}


def test_without_the_dictionary_of_a_record(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lazy_record, "_DICTIONARY", "_former")
    array = Array(np.ones(2))
    with expect_one_warning("ArrayRecord._data"):
        assert dict(lazy_record.create_lazy_record({"w": lambda: array})) == {
            "w": array
        }


def http_grid(old: str, new: str) -> object:
    """Return an unconnected ``HttpGrid`` in whose source a name is replaced."""
    pytest.importorskip(HTTP_GRID_MODULE)
    module = renamed_in_source(HTTP_GRID_MODULE, old, new)
    grid = getattr(module, new if old == "HttpGrid" else "HttpGrid")(token="a token")
    grid.set_run(internals.Run.create_empty(1))
    return grid


def test_without_the_name_http_grid(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "argv", ["flwr-serverapp"])
    with logged() as lines:
        grid = http_grid("HttpGrid", "HttpGrid")
        assert with_nonblocking_pull(grid) is not grid
    assert not lines
    grid = http_grid("HttpGrid", "RestGrid")
    with expect_one_warning("HttpGrid"):
        assert with_nonblocking_pull(grid) is grid
        assert not needs_liveness_polling(grid)


@pytest.mark.parametrize("name", ["_retry_invoker", "invoke", "max_tries"])
def test_without_the_retry_invoker(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    grid = http_grid("_retry_invoker", "_retry_invoker")
    invoker = grid._retry_invoker
    owners = {"_retry_invoker": grid, "invoke": type(invoker), "max_tries": invoker}
    monkeypatch.delattr(owners[name], name)
    with expect_one_warning(name):
        retry_on_server_errors(grid, 10.0)
    assert "invoke" not in vars(invoker)


@pytest.mark.parametrize(
    "name",
    ["PullObjectRequest", "node", "_runtime_client", "PullObject", "object_found"],
)
def test_without_a_way_to_check_delivery(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    grid, response = http_grid("HttpGrid", "HttpGrid"), SimpleNamespace(object_found=1)
    grid._client = SimpleNamespace(PullObject=lambda request: response)
    assert internals.is_undelivered(grid, "id")
    owners = {
        "PullObjectRequest": import_module("flwr.proto.message_pb2"),
        "node": grid,
        "_runtime_client": type(grid),
        "PullObject": grid._client,
        "object_found": response,
    }
    monkeypatch.delattr(owners[name], name)
    with expect_one_warning("PullObject"):
        assert not internals.is_undelivered(grid, "id")


@pytest.mark.parametrize("folder", FOLDERS)
def test_only_the_internals_module_imports_private_names(folder: str) -> None:
    faults, count = [], 0
    for path in sorted((ROOT / folder).rglob("*.py")):
        where = path.relative_to(ROOT).as_posix()
        for module, name, line in imported(path.read_text("utf-8")):
            count += 1
            if where.startswith(LEGACY):
                continue
            if module not in PUBLIC and where not in {INTERNALS, *MAY_USE_INTERNALS}:
                faults.append(f"{where}:{line}: take {module}.{name} from {INTERNALS}")
    assert count
    assert not faults, "\n".join(faults)
