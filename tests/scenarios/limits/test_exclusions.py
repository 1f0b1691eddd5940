"""All front ends treat an excluded node alike, and both ends can see why."""

import json
import logging
import time

import pytest

from fl_lowrank.__main__ import main
from fl_lowrank.errors import ProtocolError
from fl_lowrank.limits import DOWNLOAD_KEY, UPLOAD_KEY
from tests.support.clock import Clock
from tests.support.limited_fleet import (
    FRONT_ENDS,
    Fleet,
    draw_model,
    list_noise_multipliers,
    make_private,
)

#: The running statistics alone take 2.4 kB.
TOO_LOW = {UPLOAD_KEY: 1000}
every_front_end = pytest.mark.parametrize("front_end", FRONT_ENDS)


def create_fleet(num_usable, num_excluded, config=TOO_LOW):
    fleet = Fleet(config, count=num_usable + num_excluded, model=draw_model(0, 300))
    fleet.configs = [{}] * num_usable + [config] * num_excluded
    return fleet


@every_front_end
@pytest.mark.quick_cases("FedBuff")
def test_a_run_without_a_usable_node_raises(front_end):
    with pytest.raises(ProtocolError, match=r"no node can take part.*upload limit"):
        create_fleet(0, 3).run(5, front_end, evaluates=False)


@every_front_end
@pytest.mark.quick_cases("CompressedGrid")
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
@pytest.mark.quick_cases("True-Compressed")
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
@pytest.mark.quick_cases("legacy")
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


@every_front_end
@pytest.mark.quick_cases("legacy")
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
@pytest.mark.quick_cases("unchanged")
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
