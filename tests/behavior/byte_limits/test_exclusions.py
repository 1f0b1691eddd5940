"""All front ends treat an excluded node alike, and both ends can see why."""

import json
import logging
import re
import sys
import time
from functools import partial
from types import SimpleNamespace

import numpy as np
import pytest
from flwr.serverapp import strategy as message_api
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.__main__ import main
from fl_lowrank.errors import ProtocolError
from fl_lowrank.flower.compatibility import warn_missing
from fl_lowrank.flower.private_names import LOOP_MODULE, SAMPLE_NODES
from fl_lowrank.limits import DOWNLOAD_KEY, UPLOAD_KEY
from fl_lowrank.strategies import FedBuff
from fl_lowrank.strategies.reporting.formatting import format_size
from tests.support.clock import Clock
from tests.support.limited_fleet import (
    FRONT_ENDS,
    NOISE,
    Fleet,
    draw_model,
    list_noise_multipliers,
    make_private,
)
from tests.support.missing_names import renaming_local

#: The running statistics alone take 2.4 kB.
TOO_LOW = {UPLOAD_KEY: 1000}
every_front_end = pytest.mark.parametrize("front_end", FRONT_ENDS)


def create_fleet(num_usable, num_excluded, config=TOO_LOW):
    fleet = Fleet(config, count=num_usable + num_excluded, model=draw_model(0, 300))
    fleet.configs = [{}] * num_usable + [config] * num_excluded
    return fleet


@every_front_end
def test_a_run_without_a_usable_node_raises(front_end):
    with pytest.raises(ProtocolError, match=r"no node can take part.*upload limit"):
        create_fleet(0, 3).run(5, front_end, evaluates=False)


@every_front_end
def test_the_fraction_applies_to_the_usable_nodes(front_end):
    """The strategy's minimum counts all eight, and no refusal ends the run."""
    fleet = create_fleet(4, 4)
    fleet.fraction = 0.5
    ledger = fleet.run(14, front_end, evaluates=False)
    assert "4 of 8 clients were excluded" in ledger.summary()
    assert "were limited" not in ledger.summary()
    assert all(len(fleet.sizes["down", site]) == 1 for site in range(4, 8))
    if front_end != "FedBuff":
        assert [len(fleet.list_trainers(r)) for r in (12, 13, 14)] == [2, 2, 2]


@pytest.mark.parametrize("front_end", ["Compressed", "CompressedGrid", "FedBuff"])
@pytest.mark.parametrize("returns", [True, False])
def test_a_run_waits_while_its_usable_nodes_are_away(front_end, returns, monkeypatch):
    fleet, clock = create_fleet(2, 2), Clock(monkeypatch)
    end = time.monotonic() + 60.0

    def sleep(seconds):
        clock.advance(seconds)
        if returns and time.monotonic() > end:
            fleet.grid.offline.clear()

    def leave(round_):
        if round_ == 3:
            fleet.grid.offline.update(fleet.grid.node_ids[:2])

    monkeypatch.setattr(time, "sleep", sleep)
    monkeypatch.setattr("flwr.serverapp.strategy.strategy_utils.sleep", sleep)
    fleet.on_round = leave
    if returns:
        fleet.run(6, front_end, evaluates=False, node_timeout=100)
        assert 6 in fleet.models
    else:
        with pytest.raises(ProtocolError, match="waited 100 s"):
            fleet.run(6, front_end, evaluates=False, node_timeout=100)


@pytest.mark.parametrize("front_end", ["Compressed", "CompressedGrid", "legacy"])
def test_no_exclusion_weakens_the_noise(front_end):
    fleet = create_fleet(2, 2)
    make_private(fleet, front_end, 4)
    if front_end == "CompressedGrid":  # whose loop aggregates by itself
        with pytest.raises(ProtocolError, match="calibrated to 4 clients, but only 2"):
            fleet.run(3, front_end, evaluates=False)
        assert not fleet.list_trainers(2)
    else:
        fleet.run(3, front_end, evaluates=False)
        assert list_noise_multipliers(fleet)[-2:] == pytest.approx([1.0, 1.0], abs=0.1)


@pytest.mark.parametrize(("count", "num_warnings"), [(2, 1), (4, 0)])
def test_missing_legacy_results_do_not_weaken_the_noise(count, num_warnings, caplog):
    fleet = create_fleet(count, 0)
    make_private(fleet, "legacy", 4)
    fleet.run(2, "legacy", evaluates=False)
    assert list_noise_multipliers(fleet) == pytest.approx([1.0, 1.0], abs=0.1)
    assert caplog.text.count("more noise than plain Flower adds") == num_warnings


@pytest.fixture
def short_waits(monkeypatch):
    """Skip the sleeps of Flower's wait for nodes, and fail instead of hanging."""
    waits = []

    def sleep(seconds):
        waits.append(seconds)
        assert len(waits) < 20, "the strategy waits for ever"

    monkeypatch.setattr(f"{LOOP_MODULE}.sleep", sleep)
    return waits


def hold_out(base, select):
    """Return a strategy class that trains only on some of the listed nodes."""

    class Holdout(base):
        def configure_train(self, round_, arrays, config, grid):
            others = SimpleNamespace(get_node_ids=lambda: select(grid.get_node_ids()))
            return super().configure_train(round_, arrays, config, others)

    return Holdout


@pytest.mark.parametrize("front_end", ["Compressed", "CompressedGrid", "FedBuff"])
def test_a_strategy_that_filters_the_nodes_trains_the_usable_ones(
    front_end, short_waits
):
    fleet = create_fleet(3, 2)
    held_out = fleet.connect().node_ids[0]
    base, args = (FedBuff, (4, 2)) if front_end == "FedBuff" else (FedAvg, ())
    kind = hold_out(base, lambda nodes: [n for n in nodes if n != held_out])
    minimums = {"min_available_nodes": 4} | ({} if args else {"min_train_nodes": 4})
    fleet.run(4, front_end, inner=kind(*args, fraction_evaluate=0.0, **minimums))
    assert [site for site in range(5) if fleet.sizes["up", site]] == [1, 2]
    assert 4 in fleet.models
    assert not short_waits
    if not args:
        assert [fleet.list_trainers(r) for r in (2, 3, 4)] == [[1, 2]] * 3


def test_a_filter_by_position_does_not_wait_either(short_waits):
    fleet = create_fleet(3, 1)
    kind = hold_out(FedAvg, lambda nodes: nodes[1:])
    fleet.run(3, inner=kind(fraction_evaluate=0.0, min_train_nodes=3))
    assert fleet.list_trainers(3) == [1, 2]


def test_a_filtered_node_does_not_count_toward_the_minimum(short_waits):
    fleet = create_fleet(3, 1)
    kind = hold_out(FedAvg, lambda nodes: nodes[len(fleet.models) > 1 :])
    with pytest.raises(AssertionError, match="waits for ever"):  # as in plain Flower
        fleet.run(2, inner=kind(fraction_evaluate=0.0, min_available_nodes=4))


def test_a_legacy_criterion_selects_among_the_usable_clients():
    fleet = create_fleet(3, 1)
    criterion = SimpleNamespace(select=lambda x: x.node_id != fleet.grid.node_ids[0])

    def wrap(inner):
        def configure_fit(server_round, parameters, client_manager):
            sample = partial(client_manager.sample, criterion=criterion)
            others = SimpleNamespace(num_available=lambda: 3, sample=sample)
            return type(inner).configure_fit(inner, server_round, parameters, others)

        inner.configure_fit = configure_fit
        return inner

    fleet.wrap = wrap
    fleet.run(3, "legacy", evaluates=False)
    assert [fleet.list_trainers(r) for r in (2, 3)] == [[1, 2]] * 2


class Yielding(FedAvg):
    def configure_train(self, *args):
        yield from super().configure_train(*args)


def test_a_strategy_that_yields_samples_no_excluded_node():
    fleet = create_fleet(2, 3)
    inner = Yielding(fraction_evaluate=0.0, min_train_nodes=2)
    fleet.on_round = lambda round_: setattr(
        inner, "fraction_train", 0.01 + (not round_) * 0.99
    )
    fleet.run(5, "CompressedGrid", inner=inner)
    assert [fleet.list_trainers(r) for r in range(2, 6)] == [[0, 1]] * 4


def test_the_noise_of_a_strategy_that_yields_is_not_weakened():
    inner = Yielding(fraction_evaluate=0.0)
    inner = message_api.DifferentialPrivacyServerSideFixedClipping(inner, 1.0, NOISE, 4)
    with pytest.raises(ProtocolError, match="calibrated to 4 clients, but only 2"):
        create_fleet(2, 2).run(3, "CompressedGrid", inner=inner)


@pytest.mark.parametrize("name", SAMPLE_NODES.effects)
@pytest.mark.parametrize("front_end", ["Compressed", "CompressedGrid"])
def test_a_renamed_local_warns_and_raises_only_for_privacy(
    front_end, name, short_waits, caplog
):
    """Without the local, a sample of three among all six has excluded nodes."""
    warn_missing.cache_clear()
    inner = FedAvg(0.1, 0.0, min_train_nodes=3, min_available_nodes=6)
    private = message_api.DifferentialPrivacyServerSideFixedClipping(inner, 1, NOISE, 3)
    fleet = create_fleet(3, 3)
    with renaming_local(sys.modules[LOOP_MODULE].sample_nodes, name):
        create_fleet(3, 3).run(4, front_end, inner=inner)
        if front_end == "Compressed":  # which rescales the noise
            fleet.run(4, front_end, inner=private)
            multipliers = list_noise_multipliers(fleet)
            assert multipliers
            assert min(multipliers) > 0.9
        else:
            with pytest.raises(ProtocolError, match="calibrated to 3 clients"):
                fleet.run(4, front_end, inner=private)
    (warning,) = (text for text in caplog.messages if f"local {name} of" in text)
    assert "fewer clients train" in warning


@pytest.mark.parametrize(
    ("overflows", "trains", "status"),
    [
        pytest.param({2, 4}, [1, 3, 5], "limited", id="single"),
        pytest.param({2, 3}, [1], "excluded", id="repeated"),
    ],
)
def test_a_refusal_after_an_accepted_update_costs_only_its_round(
    overflows, trains, status
):
    """An array with a gap is sent without loss, and so exceeds the limit."""

    class Overflowing(Fleet):
        def measure(self, message, context, call_next):
            self.is_limited = context.node_config["partition-id"] == self.limited
            return super().measure(message, context, call_next)

        def step(self, arrays):
            arrays = super().step(arrays)
            if self.is_limited and len(self.models) in overflows:
                arrays["w0"][0, 0] = np.inf
            return arrays

    fleet = Overflowing({UPLOAD_KEY: "8kB"})
    fleet.run(5, evaluates=False)
    assert list(dict(fleet.sizes["up", 2])) == trains
    assert fleet.get_usage()["status"] == status


@every_front_end
def test_the_device_is_told_both_limits_and_they_suffice(front_end, caplog):
    fleet = create_fleet(2, 1, {UPLOAD_KEY: 1000, DOWNLOAD_KEY: 1000})
    fleet.run(3, front_end, evaluates=False)
    row = fleet.get_usage()
    advised = {
        UPLOAD_KEY: row["advised_upload_limit"],
        DOWNLOAD_KEY: row["advised_download_limit"],
    }
    assert (row["status"], row["updates"]) == ("excluded", 0)
    (notice,) = (text for text in caplog.messages if "has excluded this node" in text)
    assert row["reason"] in notice
    assert notice.endswith(" ".join(f"{key}={x}" for key, x in advised.items()))

    fleet = create_fleet(2, 1, advised)
    fleet.run(3, front_end, evaluates=False)
    row = fleet.get_usage()
    assert (row["status"], row["reason"]) == ("limited", "")
    assert row["updates"] == len(fleet.sizes["up", 2]) > 0
    assert "a fifth" not in caplog.text


@pytest.mark.parametrize(
    ("config", "settings", "num_models"),
    [
        pytest.param({}, {}, 1, id="unchanged"),
        pytest.param({UPLOAD_KEY: 9000}, {}, 3, id="other limit"),
        pytest.param({}, {"exact": "b1"}, 2, id="other settings"),
    ],
)
def test_a_resume_tries_again_only_after_a_change(
    config, settings, num_models, tmp_path
):
    fleet, path = create_fleet(2, 1), tmp_path / "run.ckpt"
    fleet.run(2, evaluates=False, checkpoint=path)
    fleet.grid.contexts[fleet.grid.node_ids[2]].node_config.update(config)
    fleet.run(4, evaluates=False, resume=path, **settings)
    assert len(dict(fleet.sizes["down", 2])) == num_models


def test_the_command_prints_the_usage_of_a_running_job(tmp_path, capsys):
    fleet, path = create_fleet(2, 1), tmp_path / "run.ckpt"
    fleet.on_round = lambda round_: round_ == 2 and main(["usage", str(path)])
    ledger = fleet.run(3, evaluates=False, checkpoint=path)
    heading, first, _, last, *notes = capsys.readouterr().out.splitlines()
    assert heading.split()[:4] == ["Client", "Status", "Rounds", "Updates"]
    assert first.split()[:4] == ["partition-0", "unlimited", "2", "2"]
    assert last.split()[:4] == ["partition-2", "excluded", "1", "0"]
    assert "sufficient limit" in notes[-1]
    assert main(["usage", str(path)]) == 0
    lines = capsys.readouterr().out.splitlines()
    heading, first = (re.split("  +", line) for line in lines[:2])
    row = next(row for row in ledger.usage() if row["client"] == "partition-0")
    for name in "Up", "Down":
        column, key = heading.index(name) + 1, f"socket_{name.lower()}"
        assert (heading[column], first[column]) == ("Network", format_size(row[key]))
    assert main(["usage", str(path), "--json"]) == 0
    expected = sorted(ledger.usage(), key=lambda row: row["client"])
    assert json.loads(capsys.readouterr().out) == expected
    path.write_bytes(b"not a checkpoint")
    assert main(["usage", str(path)]) == 2
    assert "cannot read" in capsys.readouterr().err


def test_a_limited_client_logs_the_bytes_of_each_round(caplog):
    fleet = Fleet()
    with caplog.at_level(logging.INFO, "flwr"):
        fleet.run(2, evaluates=False)
    up, down = (dict(fleet.sizes[direction, 2]) for direction in ("up", "down"))
    assert [x for x in caplog.messages if x.startswith("CompressionMod: round")] == [
        f"CompressionMod: round 1: sent {up[1]} bytes (limit 2000); received 0 bytes "
        f"(limit 2000) and an exempt whole model of {down[1]} bytes",
        f"CompressionMod: round 2: sent {up[2]} bytes (limit 2000); received {down[2]} "
        "bytes (limit 2000)",
    ]
