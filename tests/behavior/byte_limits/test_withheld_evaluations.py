"""The log, the ledger and the command tell who has stopped the evaluations."""

import json
import re

import pytest

from fl_lowrank.__main__ import main
from fl_lowrank.limits import DOWNLOAD_KEY
from tests.support.limited_fleet import FRONT_ENDS, Fleet, to_record


def read_advice(caplog):
    (advised,) = re.findall(r"limits to about: partition-2 (\d+) bytes", caplog.text)
    return int(advised)


@pytest.mark.parametrize("front_end", FRONT_ENDS)
def test_the_usage_and_the_last_line_show_withheld_evaluations(front_end, caplog):
    fleet = Fleet({DOWNLOAD_KEY: 700})
    with caplog.at_level("INFO", "flwr"):
        ledger = fleet.run(3, front_end)
    row = fleet.get_usage()
    assert row["status"] == "limited"
    assert row["advised_download_limit"] == read_advice(caplog)
    assert [x["client"] for x in ledger.usage() if x["reason"]] == ["partition-2"]
    # FedBuff evaluates only some of its versions.
    count = "[1-3]" if front_end == "FedBuff" else "3"
    assert re.search(f"could not evaluate in {count} of its rounds", row["reason"])
    assert re.search(f" {count} of the rounds had no evaluation", ledger.summary())
    if front_end in ("Compressed", "FedBuff"):  # the others log when they are released
        assert ledger.summary() in caplog.text


def test_the_command_shows_the_lag_until_the_limit_is_raised(tmp_path, caplog, capsys):
    fleet, path = Fleet({DOWNLOAD_KEY: 700}), tmp_path / "run.ckpt"
    fleet.run(2, checkpoint=path)
    advised = read_advice(caplog)
    main(["usage", str(path)])
    assert capsys.readouterr().out.splitlines()[-1] == (
        "partition-2 could not evaluate in 2 of its rounds, last in round 2, because "
        f"its model lagged behind; raise its download limit to about {advised} bytes."
    )
    fleet.grid.contexts[fleet.grid.node_ids[2]].node_config[DOWNLOAD_KEY] = "1MB"
    ledger = fleet.run(4, checkpoint=path, resume=path)
    assert 4 in fleet.received["evaluate", 2]
    assert "2 of the rounds had no evaluation" in ledger.summary()
    main(["usage", str(path), "--json"])
    row = json.loads(capsys.readouterr().out)[2]
    assert (row["reason"], row["advised_download_limit"]) == ("", 0)


def test_one_lagging_client_of_many_is_shown_but_stops_no_round():
    fleet = Fleet({DOWNLOAD_KEY: 700}, count=20)
    ledger = fleet.run(1)
    assert fleet.received["evaluate", 0]
    assert "could not evaluate" in fleet.get_usage()["reason"]
    assert "no evaluation" not in ledger.summary()


@pytest.mark.parametrize("has_backbone", [False, True])
def test_initial_arrays_let_a_frozen_model_be_evaluated(has_backbone, caplog):
    """Otherwise the rounding of the first model counts as lag, as the warning says."""

    class FineTuning(Fleet):
        def step(self, arrays):
            return arrays | {"w1": super().step(arrays)["w1"]}

    fleet = FineTuning({DOWNLOAD_KEY: 2000})
    if has_backbone:
        fleet.options["initial_arrays"] = to_record(fleet.model)
    fleet.run(3)
    assert list(fleet.received["evaluate", 0]) == [1, 2, 3] * has_backbone
    assert ("pass initial_arrays= on these clients" in caplog.text) != has_backbone
