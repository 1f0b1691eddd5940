"""A strategy's changes to its configs last across a resume."""

import math

import pytest
from flwr.app import ConfigRecord
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.flower.serialization import pack, unpack
from fl_lowrank.strategies import Compressed, FedBuff
from fl_lowrank.strategies.checkpoint.configs import ConfigChanges
from tests.support.small_runs import Killed, train


class Halving:
    """Halves the rate once in each round, and lists the evaluated rounds."""

    last_round = 0

    def configure_train(self, server_round, arrays, config, grid):
        if server_round > self.last_round:
            self.last_round = server_round
            config["lr"] /= 2
        return super().configure_train(server_round, arrays, config, grid)

    def configure_evaluate(self, server_round, arrays, config, grid):
        config["rounds"].append(server_round)
        return []


class HalvingFedAvg(Halving, FedAvg):
    pass


class HalvingFedBuff(Halving, FedBuff):
    def __init__(self):
        super().__init__(2, 2)


@pytest.mark.parametrize("make", [HalvingFedAvg, HalvingFedBuff])
@pytest.mark.parametrize("uplink", ["auto", None])
def test_both_configs_continue_after_a_stop_and_after_a_crash(make, uplink, tmp_path):
    path = tmp_path / "run.ckpt"

    def submit(num_rounds, evaluate_fn=None):
        configs = ConfigRecord({"lr": 0.8}), ConfigRecord({"rounds": [0]})
        train(
            Compressed(make(), uplink, checkpoint=path),
            num_rounds=num_rounds,
            config=configs[0],
            evaluate_config=configs[1],
            evaluate_fn=evaluate_fn,
            resume=path if path.exists() else None,
        )
        return configs[0]["lr"], configs[1]["rounds"]

    def crash(server_round, arrays):
        raise Killed

    assert submit(1) == (0.4, [0, 1])
    for _ in range(2):
        with pytest.raises(Killed):
            submit(3, crash)
    assert submit(3) == (0.1, [0, 1, 2, 3])


def restart(changes, given):
    """Return the changes and the config of a run that resumes with these entries."""
    resumed = ConfigChanges(unpack(b"".join(pack(changes.state_dict()))))
    config = ConfigRecord(given)
    resumed.restore_and_track(config)
    return resumed, config


@pytest.mark.parametrize(
    ("passed", "expected"),
    [
        ([8, 8, 8], [8, 4, 2]),
        ([8, 64, 64, 8], [8, 64, 32, 8]),
        ([8, 4, 8], [8, 4, 2]),
        ([8, 4, 4], [8, 4, 2]),
    ],
)
def test_only_a_new_value_of_the_caller_wins(passed, expected):
    changes, found = ConfigChanges(), []
    for lr in passed:
        changes, config = restart(changes, {"lr": lr})
        found.append(config["lr"])
        config["lr"] /= 2
    assert found == expected


def test_added_and_removed_entries_are_stored_but_no_unchanged_ones():
    given = {"warmup": True, "best": math.nan, "token": "secret"}
    changes, config = restart(ConfigChanges(), given)
    del config["warmup"]
    config.update(best=0.5, masks=[b"\xff"])
    assert "secret" not in str(changes.state_dict())
    for _ in range(2):
        changes, config = restart(changes, given)
        assert dict(config) == {"best": 0.5, "token": "secret", "masks": [b"\xff"]}
