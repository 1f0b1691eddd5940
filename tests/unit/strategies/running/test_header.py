"""The log begins as that of plain Flower, and names a preset instead of its specs."""

import pytest
from flwr.app import ConfigRecord
from flwr.serverapp.strategy import FedAdam, FedAvg

from fl_lowrank.strategies import Compressed
from tests.support.small_runs import quadratic_app, train


def test_the_header_keeps_all_lines_of_plain_flower(caplog):
    def read_header(strategy, mods):
        caplog.clear()
        config = ConfigRecord({"lr": 0.1, "name": "trial", "key": b"secret"})
        train(strategy, quadratic_app(mods), config=config)
        lines = caplog.messages
        return [line for line in lines[: lines.index("[ROUND 1/2]")] if line]

    caplog.set_level("INFO", "flwr")
    plain = read_header(FedAvg(), [])
    compressed = read_header(Compressed(FedAvg(), seed=0), None)
    assert plain[0] == "Starting FedAvg strategy:"
    assert [line for line in compressed if line in plain] == plain
    assert not any("waterfill" in line for line in compressed)


@pytest.mark.parametrize(
    ("make", "settings", "expected"),
    [
        (FedAvg, {"preset": "Precise"}, 'preset "precise"'),
        (FedAdam, {}, 'preset "default" for a server optimizer'),
        (
            FedAvg,
            {"uplink": "w: f16(); *: auto"},
            'w: f16(); *: auto, with preset "default"',
        ),
        (FedAvg, {"uplink": "topk(9)"}, "topk(k=9)"),
    ],
)
def test_the_uplink_is_named_as_the_user_chose_it(make, settings, expected, caplog):
    caplog.set_level("INFO", "flwr")
    Compressed(make(), **settings).summary()
    assert caplog.messages[0].endswith(f"Uplink: {expected}")
