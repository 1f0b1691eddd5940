"""`preset="compact"` sends fewer bytes on every front end, within its error target."""

from dataclasses import replace

import numpy as np
import pytest
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.defaults import PRESETS
from fl_lowrank.errors import SettingError
from fl_lowrank.strategies import Compressed
from simulations.config import Settings
from simulations.server.strategy import build_strategy
from tests.generated.app import App, ArraySpec
from tests.generated.front_ends import run_app
from tests.support.small_runs import app_of, record_of, train


@pytest.mark.parametrize(
    "front_end", ["Compressed", "CompressedGrid", "legacy", "FedBuff"]
)
def test_the_compact_preset_sends_less_in_both_directions(front_end, tmp_path) -> None:
    app = App((ArraySpec((200, 200)),), front_end, downlink="auto", num_rounds=4)
    default, compact = (
        run_app(replace(app, preset=name), tmp_path / name, compresses=True).ledger
        for name in ("default", "compact")
    )
    for key in "bytes_up", "bytes_down":
        own, usual = (sum(r[key] for r in x.rounds()[1:]) for x in (compact, default))
        assert 0 < own < 0.8 * usual


@pytest.mark.parametrize("size", [1.0, 0.3, 4.0])
def test_large_updates_do_not_make_the_compact_preset_costlier(size: float) -> None:
    def count_bytes(preset: str) -> int:
        rng = np.random.default_rng(0)

        def step(arrays, partition):
            return {"w": arrays["w"] + size * rng.standard_normal(20_000, "f")}

        strategy = Compressed(FedAvg(fraction_evaluate=0.0), preset=preset, seed=0)
        model = record_of(w=rng.standard_normal(20_000, "f"))
        train(strategy, app_of(step), arrays=model, num_rounds=2)
        return sum(row["bytes_up"] for row in strategy.ledger.rounds())

    assert count_bytes("compact") <= 1.02 * count_bytes("default")


@pytest.mark.parametrize("preset", PRESETS)
def test_simulations_take_a_preset(preset) -> None:
    strategy = build_strategy(Settings(preset=preset))
    assert (str(strategy.uplink.codec), str(strategy.downlink)) == PRESETS[preset]


def test_simulations_leave_auto_and_written_spec_strings_to_the_strategy() -> None:
    def build(**config):
        return build_strategy(Settings(preset="precise", **config))

    uplink, downlink = PRESETS["precise"]
    strategy = build(uplink="*.bias: f16(); *: auto", downlink="true")
    assert str(strategy.uplink.codec) == f"*.bias: f16(); *: {uplink}"
    assert str(strategy.downlink) == downlink
    written = PRESETS["default"].uplink
    assert str(build(uplink=written).uplink.codec) == written


def test_a_preset_can_be_assigned_and_an_unknown_one_is_rejected() -> None:
    strategy = Compressed(FedAvg(), seed=0)
    strategy.preset = "compact"
    with pytest.raises(SettingError, match="or preset=\"precise\", found 'small'"):
        strategy.preset = "small"
    assert strategy.preset == "compact"
    assert str(strategy.downlink) == PRESETS["compact"].downlink


def test_the_error_target_holds_when_updates_change_their_distribution() -> None:
    """The step of small, heavy-tailed updates would not suit the later ones."""
    rng, rounds = np.random.default_rng(0), []

    def step(arrays, partition):
        rounds.append(partition)
        noise = rng.standard_normal(40_000, "f")
        is_first = rounds.count(partition) == 1
        return {"w": arrays["w"] + (0.001 * noise**5 if is_first else 0.15 * noise)}

    strategy = Compressed(FedAvg(fraction_evaluate=0.0), "waterfill(nmse=0.2)", seed=0)
    model = record_of(w=rng.standard_normal(40_000, "f"))
    train(strategy, app_of(step), arrays=model, num_rounds=5)
    assert max(row["nmse"] for row in strategy.ledger.rounds()) < 0.22
