"""Today's code trains with the code of every release, taken from git's history."""

from __future__ import annotations

import logging
import pickle
import shutil
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import cache, lru_cache
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path

import numpy as np
import pytest
from flwr.app import ArrayRecord, Message, RecordDict
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.flower.chunks import cut_into_chunks
from fl_lowrank.flower.coalescing import coalesce
from fl_lowrank.model.shards import SHARD_BYTES_VARIABLE
from fl_lowrank.tools.testing.transport import become_server
from tests.releases.app import (
    NUM_CLIENTS,
    SMALL_VARIABLE,
    Model,
    distance,
    initial_model,
    train_uncompressed,
)
from tests.releases.peers import (
    OldPeer,
    Outcome,
    Peer,
    list_modules,
    start_release,
    train,
)
from tests.support import legacy_runs, small_runs
from tests.support.flower_objects import transmit

pytestmark = pytest.mark.ci

#: The released commits, and the APIs that each supports.
RELEASES = {
    "d794e0d": ["message"],
    "f3bb03b": ["message"],
    "896ba17": ["message"],
    "b7ff77c": ["message"],
    "f0e9148": ["message"],
    "8c0c662": ["message"],
    "1d53238": ["message", "legacy"],
    "ae123ea": ["message", "legacy"],
    "01fa5a9": ["message", "legacy"],
    "7f7c0e3": ["message", "legacy"],
    "fdc20b1": ["message", "legacy"],
    "4c0c2ec": ["message", "legacy"],
    "7caf1d5": ["message", "legacy"],
    "3f4beb4": ["message", "legacy"],
    "0cb79b0": ["message", "legacy"],
    "f62a3f5": ["message", "legacy"],
    "e464188": ["message", "legacy"],
    "95796dc": ["message", "legacy"],
    "42b44e6": ["message", "legacy"],
    "6bbe198": ["message", "legacy"],
    "081dfb6": ["message", "legacy"],
    "bf2461b": ["message", "legacy"],
    "fe46292": ["message", "legacy"],
}
#: The releases whose internal modules can still be imported: 0.10 and later.
WITH_KEPT_MODULES = list(RELEASES)[list(RELEASES).index("fdc20b1") :]
#: The releases that are sent coalesced messages.
WITH_COALESCING = list(RELEASES)[list(RELEASES).index("896ba17") :]
NUM_ROUNDS = 4
OTHER_VERSION = " runs fl-lowrank "
TOPK = "topk(fraction=0.1)"
LOSSY = {
    "defaults": {},
    "both links": {"uplink": "ecsq(nmse=0.1)", "downlink": "ecsq(nmse=0.05)"},
    "ef21": {"uplink": f"{TOPK} >> natural()", "feedback": "ef21", "downlink": None},
}
TODAY = Peer()


def mark_case(commit: str, *others: object) -> object:
    """Return a test's parameters; CI runs only those of the last release."""
    is_last = commit == list(RELEASES)[-1]
    return pytest.param(commit, *others, marks=() if is_last else pytest.mark.slow)


@cache
def train_today(api: str, **settings: object) -> Outcome:
    """Train with today's code on both ends, once for all releases."""
    with tempfile.TemporaryDirectory() as folder:
        return train(TODAY, TODAY, api, Path(folder), settings, NUM_ROUNDS)


@pytest.fixture
def shard_bytes() -> int | None:
    """Keep the default size of a shard, unless a test is parametrized with another."""
    return None


@pytest.fixture(scope="module")
def start(
    tmp_path_factory: pytest.TempPathFactory,
) -> Iterator[Callable[[str], OldPeer]]:
    """Return a function that starts a release, unless the last test has done so."""
    with ExitStack() as stack:

        @lru_cache(maxsize=1)
        def start_once(commit: str) -> OldPeer:
            stack.close()
            folder = tmp_path_factory.mktemp(commit)
            return stack.enter_context(start_release(commit, folder))

        yield start_once


@pytest.fixture
def old(
    request: pytest.FixtureRequest,
    start: Callable[[str], OldPeer],
    shard_bytes: int | None,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
) -> Iterator[OldPeer]:
    """Yield a release, and check that the only warnings are about the versions."""
    peer = start(request.param)
    for set_variable in monkeypatch.setenv, peer.set_variable:
        set_variable(SHARD_BYTES_VARIABLE, str(shard_bytes or ""))
    yield peer
    warnings = peer.take_warnings()
    records = caplog.get_records("call")
    warnings += [r.getMessage() for r in records if r.levelno >= logging.WARNING]
    assert not [text for text in warnings if OTHER_VERSION not in text]


@pytest.mark.parametrize(
    ("old", "api"),
    [mark_case(commit, api) for commit, apis in RELEASES.items() for api in apis],
    indirect=["old"],
)
def test_old_and_new_releases_train_together(
    old: OldPeer, api: str, tmp_path: Path
) -> None:
    """Mixed federations do about as well as the worse of the two unmixed ones.

    A coarse uplink drops part of the noise that the default downlink causes in this
    app, so a precise uplink may end further away. The downlink's own error is therefore
    accepted too.
    """
    expected = train_uncompressed(NUM_ROUNDS)
    moved = distance(expected, initial_model())
    dense = NUM_ROUNDS * NUM_CLIENTS * sum(x.nbytes for x in initial_model().values())
    mixed = {"old clients": (TODAY, old), "old server": (old, TODAY)}
    unmixed = "all new", "all old"

    for name, peers in mixed.items():
        settings = {"uplink": "identity()", "downlink": None}
        found = train(*peers, api, tmp_path / name, settings, NUM_ROUNDS)
        assert distance(found.model, expected) < 1e-5 * moved, name

    found = train_today(api, uplink="identity()", downlink=True)
    floors = {"defaults": distance(found.model, expected) / moved}

    for case, settings in LOSSY.items():
        runs = {
            name: train(*peers, api, tmp_path / case / name, settings, NUM_ROUNDS)
            for name, peers in (mixed | {"all old": (old, old)}).items()
        }
        runs["all new"] = train_today(api, **settings)
        errors = {n: distance(run.model, expected) / moved for n, run in runs.items()}
        for name, run in runs.items():
            print(
                case, name, errors[name], run.bytes_up / dense, run.bytes_down / dense
            )
        for name in mixed:
            where = case, name
            bar = 1.5 * max(errors[n] for n in unmixed)
            assert errors[name] < max(bar, floors.get(case, 0.0)), where
            assert runs[name].bytes_up < dense / 4, where
            max_down = max(runs[n].bytes_down for n in unmixed)
            assert runs[name].bytes_down < 1.1 * max_down, where
            for array in ("frozen", "bn.running_mean", "bn.running_var"):
                found = runs[name].model[array]
                np.testing.assert_allclose(found, expected[array], 1e-5, 1e-6)


@pytest.mark.parametrize(
    ("old", "api", "shard_bytes"),
    [
        mark_case("1d53238", "legacy", None),
        mark_case("ae123ea", "legacy", 50_000),
        mark_case("ae123ea", "message", 50_000),
        mark_case("01fa5a9", "message", 50_000),
        mark_case("7f7c0e3", "legacy", None),
        mark_case("7f7c0e3", "message", 50_000),
        mark_case("fdc20b1", "legacy", None),
        mark_case("fdc20b1", "message", 50_000),
        mark_case("4c0c2ec", "legacy", None),
        mark_case("4c0c2ec", "message", 50_000),
        mark_case("7caf1d5", "legacy", None),
        mark_case("7caf1d5", "message", 50_000),
        mark_case("3f4beb4", "legacy", None),
        mark_case("3f4beb4", "message", 50_000),
        mark_case("0cb79b0", "legacy", None),
        mark_case("0cb79b0", "message", 50_000),
        mark_case("f62a3f5", "legacy", None),
        mark_case("f62a3f5", "message", 50_000),
        mark_case("e464188", "legacy", None),
        mark_case("e464188", "message", 50_000),
        mark_case("95796dc", "legacy", None),
        mark_case("95796dc", "message", 50_000),
        mark_case("42b44e6", "legacy", None),
        mark_case("42b44e6", "message", 50_000),
        mark_case("6bbe198", "legacy", None),
        mark_case("6bbe198", "message", 50_000),
        mark_case("081dfb6", "legacy", None),
        mark_case("081dfb6", "message", 50_000),
        mark_case("bf2461b", "legacy", None),
        mark_case("bf2461b", "message", 50_000),
        mark_case("fe46292", "legacy", None),
        mark_case("fe46292", "message", 50_000),
    ],
    indirect=["old"],
)
def test_a_run_resumes_from_the_files_of_a_release(
    old: OldPeer,
    api: str,
    shard_bytes: int | None,
    tmp_path: Path,
    caplog: pytest.LogCaptureFixture,
) -> None:
    """The checkpoint restores the model, and the state folder the residuals."""
    settings = {"uplink": TOPK, "downlink": "ecsq(nmse=0.05)"}
    written, first = tmp_path / "written", NUM_ROUNDS - 2

    def resume(name: str, server: Peer, clients: Peer, state: str = "state") -> Model:
        folder = shutil.copytree(written, tmp_path / name)
        paths = dict.fromkeys(["checkpoint", "resume"], folder / "run.ckpt")
        peers = server, clients, api, folder / state
        return train(*peers, settings | paths, NUM_ROUNDS).model

    written.mkdir()
    checkpoint = {"checkpoint": written / "run.ckpt"}
    train(old, old, api, written / "state", settings | checkpoint, first)
    if shard_bytes:
        # The files of the reference model have a hyphen in their names.
        residuals = [path for path in written.rglob("*.full") if "-" not in path.name]
        assert len(residuals) == NUM_CLIENTS
        assert all(path.stat().st_size > 2 * shard_bytes for path in residuals)
    expected = resume("all old", old, old)
    assert not old.take_warnings()
    without_state = distance(resume("without state", old, old, "empty"), expected)
    old.take_warnings()
    for name, peers in {
        "new server": (TODAY, old),
        "new clients": (old, TODAY),
        "all new": (TODAY, TODAY),
    }.items():
        found = distance(resume(name, *peers), expected)
        print(name, found, without_state)
        assert found < 0.5 * without_state, name
    if api == "legacy":
        # Clients have evaluated a model after the last checkpoint, so their reference
        # may be newer. Each refuses one request, which is sent again in its round.
        missing = "CompressionMod: reference missing"
        refusals = [r for r in caplog.records if r.getMessage().startswith(missing)]
        assert len(refusals) <= NUM_CLIENTS
        for record in refusals:
            caplog.records.remove(record)


@pytest.mark.parametrize("old", [*map(mark_case, WITH_KEPT_MODULES)], indirect=True)
def test_a_strategy_that_a_release_has_pickled_starts(old: OldPeer) -> None:
    strategy = pickle.loads(old.pickle_strategy(FedAvg(), node_timeout=600))
    assert strategy.auto_uplink
    assert strategy.uplink.preset_name == "compact"
    strategy.seed = 0
    small_runs.train(strategy)
    assert strategy.ledger.round(2)["num_replies"] == 4
    # Before release 0.14, a written 600 counted as the default, which sets no limit.
    commits = list(RELEASES)
    is_unset = commits.index(old.commit) < commits.index("0cb79b0")
    assert strategy._current_run.outlasts_missing_nodes() == is_unset

    inner = legacy_runs.fedavg(fit_metrics_aggregation_fn=dict, fraction_evaluate=0.0)
    strategy = pickle.loads(old.pickle_strategy(inner, personal=-1))
    final, _ = legacy_runs.train(strategy, legacy_runs.wrapped(), 2)
    initial = legacy_runs.initial_model()
    assert legacy_runs.distance(final[-1:], initial[-1:]) < 1e-6
    assert legacy_runs.distance(final[:1], initial[:1]) > 0.1


@pytest.mark.parametrize("api", ["message", "legacy"])
@pytest.mark.parametrize("old", ["0cb79b0"], indirect=True)
def test_the_server_decides_how_a_small_float64_model_is_sent(
    old: OldPeer, api: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(SMALL_VARIABLE, "1")
    old.set_variable(SMALL_VARIABLE, "1")
    try:
        lossless = train(TODAY, old, api, tmp_path / "old clients", {}, NUM_ROUNDS)
        rounded = train(old, TODAY, api, tmp_path / "old server", {}, NUM_ROUNDS)
    finally:
        old.set_variable(SMALL_VARIABLE, "")
    expected = train_uncompressed(NUM_ROUNDS)
    moved = distance(expected, initial_model())
    assert distance(lossless.model, expected) < 1e-6 * moved  # clients use float32
    assert distance(rounded.model, expected) < 1e-3 * moved
    assert rounded.bytes_up < lossless.bytes_up / 2


@pytest.mark.filterwarnings("ignore:.*is deprecated, but keeps working")
@pytest.mark.parametrize("commit", WITH_KEPT_MODULES)
def test_every_module_of_a_release_can_be_imported(commit: str) -> None:
    modules = list(list_modules(commit))
    assert "fl_lowrank.strategies.compressed" in modules
    assert not [name for name in modules if find_spec(name) is None]
    for name in modules:
        if not name.endswith(".__main__"):  # an import could run the command
            import_module(name)


@pytest.mark.parametrize("old", [*map(mark_case, WITH_COALESCING)], indirect=True)
def test_a_release_reads_a_deployed_message_in_small_objects(old: OldPeer) -> None:
    """The records take every place of a coalesced message, and overflow its config."""
    rng = np.random.default_rng(0)
    sizes = [*[60_000] * 6, 200_000, 300_000, 1_000_000, 4_200_000]
    records = [ArrayRecord([rng.integers(0, 256, n, np.uint8)]) for n in sizes]
    content = RecordDict({f"r{i}": record for i, record in enumerate(records)})
    become_server(1)
    (sent,) = cut_into_chunks([Message(coalesce(content), 7, "train")])
    assert old.separate(transmit(sent.content)) == content
