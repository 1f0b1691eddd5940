"""A client whose limits are invalid, or cannot be kept, costs no further bytes."""

import re

import pytest
from flwr.client.mod import secaggplus_mod
from flwr.server.workflow import SecAggPlusWorkflow
from flwr.serverapp.strategy import DifferentialPrivacyServerSideFixedClipping, FedAvg

from fl_lowrank.clients import CompressedClient, CompressionMod
from fl_lowrank.errors import SettingError
from fl_lowrank.limits import DOWNLOAD_KEY, UPLOAD_KEY, parse_limit
from fl_lowrank.strategies import Compressed
from fl_lowrank.strategies.nodes.simulated import MAX_ASKED_NODES
from fl_lowrank.tools.testing import LoopbackGrid
from tests.support import legacy_runs
from tests.support.limited_fleet import (
    BOTH,
    FRONT_ENDS,
    LIMIT,
    Fleet,
    draw_model,
    measure_distance,
    to_record,
)


def read_exclusion(caplog):
    """Return the server's only warning about the limited client."""
    own = (text for text in caplog.messages if text.startswith("Compressed"))
    (text,) = (text for text in own if "no longer sampled" in text)
    return text


def read_sufficient_limit(text):
    return int(re.search(r"smallest sufficient limit is (\d+) bytes", text)[1])


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        (20000, 20000),
        (2e4, 20000),
        ("20kB", 20000),
        ("20 KiB", 20480),
        ("1.5MB", 1_500_000),
        ("20K", 20000),
        ("1.1MiB", 1_153_433),
        (None, 0),
    ],
)
def test_a_limit_may_have_a_unit(value, expected):
    assert parse_limit("limit", value) == expected


@pytest.mark.parametrize(
    "value",
    ["20,000", "20.000", "20kbit", "20Mb", "1.500MB", "1%", "inf", "", 20, 0, -1, True],
)
def test_a_bad_argument_raises_at_once(value):
    with pytest.raises(SettingError, match="upload_limit: expected bytes per round"):
        CompressionMod(upload_limit=value)
    with pytest.raises(SettingError, match="download_limit: expected bytes per round"):
        CompressedClient(legacy_runs.Quadratic(0), download_limit=value)


@pytest.mark.parametrize("front_end", FRONT_ENDS)
@pytest.mark.parametrize(
    ("config", "found"),
    [
        ({UPLOAD_KEY: "20,000"}, "'20,000'"),
        ({"fl-lowrank-limit": 5}, "'fl-lowrank-limit'"),
    ],
)
def test_a_bad_node_config_keeps_the_node_out(front_end, config, found, caplog):
    fleet = Fleet(config)
    fleet.run(3, front_end)
    assert not fleet.sizes["down", 2]
    assert measure_distance(fleet.models[3], fleet.models[2]) > 0.0
    sources = [text.partition(":")[0] for text in caplog.messages if found in text]
    assert sources[0] == "CompressionMod"
    assert sources[1].startswith("Compressed")


@pytest.mark.parametrize("front_end", ["Compressed", "CompressedGrid", "FedBuff"])
@pytest.mark.parametrize("key", BOTH)
def test_lossless_arrays_that_do_not_fit_end_the_sampling(front_end, key, caplog):
    model = draw_model(channels=600)
    fleet = Fleet({key: LIMIT}, model=model)
    fleet.run(6, front_end, evaluates=False)
    text = read_exclusion(caplog)
    assert "partition-2" in text
    assert "lossless arrays" in text
    assert len(fleet.sizes["down", 2]) == len(fleet.errors) == 1
    assert len(fleet.sizes["up", 2]) == (key == DOWNLOAD_KEY)

    sufficient = read_sufficient_limit(text)
    assert 5800 < sufficient < 9000  # 4800 bytes are statistics
    caplog.clear()
    fleet = Fleet({key: sufficient}, model=model)
    fleet.run(6, evaluates=False)
    assert "a fifth" not in caplog.text
    assert len(fleet.sizes["up", 2]) == 6


@pytest.mark.parametrize("front_end", FRONT_ENDS)
def test_no_uncompressed_model_exceeds_a_limit(front_end, caplog):
    fleet = Fleet()
    fleet.run(3, front_end, downlink=None)
    assert not fleet.sizes["down", 2]
    assert len(fleet.sizes["up", 0]) >= 2
    assert "downlink=None" in read_exclusion(caplog)
    fleet = Fleet({DOWNLOAD_KEY: read_sufficient_limit(read_exclusion(caplog))})
    fleet.run(3, front_end, downlink=None, evaluates=False)
    assert len(fleet.sizes["up", 2]) >= 2


@pytest.mark.parametrize("key", BOTH)
def test_secure_aggregation_goes_on_without_the_client(key, caplog):
    fleet = Fleet({key: LIMIT}, count=4)
    mods = [CompressionMod(), secaggplus_mod]
    fleet.run(4, "legacy", workflow=SecAggPlusWorkflow(3, 2), mods=mods)
    assert "secure aggregation" in read_exclusion(caplog)
    assert len(fleet.sizes["down", 3]) == (key == DOWNLOAD_KEY)
    assert measure_distance(fleet.models[4], fleet.models[3]) > 0.0


def test_without_registration_only_an_upload_limit_can_be_kept(caplog):
    fleet = Fleet({UPLOAD_KEY: LIMIT})
    fleet.run(3, "legacy", registration=False)
    assert sorted(fleet.sum_rounds("up")) == [1, 2, 3]
    assert max(fleet.sum_rounds("up").values()) <= LIMIT

    fleet = Fleet()
    fleet.run(3, "legacy", registration=False)
    assert len(fleet.sizes["down", 2]) == 1
    assert not fleet.sizes["up", 2]
    assert "registration=False" in read_exclusion(caplog)


@pytest.mark.parametrize("front_end", ["Compressed", "legacy"])
@pytest.mark.parametrize("key", BOTH)
def test_a_run_without_compression_stops_sending(front_end, key, caplog):
    fleet = Fleet({key: LIMIT})
    fleet.run(3, front_end, evaluates=False, uplink=None)
    assert len(fleet.sizes["down", 2]) == 1
    assert not fleet.sizes["up", 2]
    assert read_sufficient_limit(read_exclusion(caplog)) > 41_000


def test_a_plain_server_gets_an_error_in_the_place_of_a_large_reply():
    fleet = Fleet({UPLOAD_KEY: LIMIT})
    inner = fleet.build_strategy(fraction_evaluate=0.0)
    inner.start(fleet.connect(), to_record(fleet.model), 2)
    assert not fleet.sizes["up", 2]
    assert ["upload limit of 2000" in reason for reason in fleet.errors] == [True] * 2


@pytest.mark.parametrize("key", BOTH)
def test_the_client_stops_no_dp_wrapper(key):
    fleet = Fleet({key: LIMIT}, model=draw_model(channels=600))
    inner = FedAvg(fraction_evaluate=0.0)
    fleet.run(4, inner=DifferentialPrivacyServerSideFixedClipping(inner, 0.001, 9.0, 3))
    for round_ in range(1, 5):
        assert measure_distance(fleet.models[round_], fleet.models[round_ - 1]) > 0.0


def test_a_large_simulation_finds_a_limit_that_its_representatives_lack():
    fleet = Fleet({}, count=MAX_ASKED_NODES + 1)

    def limit_one_site(message, context, call_next):
        if context.node_config["partition-id"] == 1:
            context.node_config[DOWNLOAD_KEY] = LIMIT
        return Fleet.measure(fleet, message, context, call_next)

    fleet.measure = limit_one_site
    grid = LoopbackGrid(fleet.build_app(), MAX_ASKED_NODES + 1)

    class FirstThree(FedAvg):
        def configure_train(self, *args):
            messages = super().configure_train(*args)
            return [m for m in messages if m.metadata.dst_node_id in grid.node_ids[:3]]

    strategy = Compressed(FirstThree(fraction_evaluate=0.0))
    strategy.start(grid, to_record(fleet.model), 4)
    assert sorted(fleet.received["train", 1]) == [2, 3, 4]
    assert max(size for _, size in fleet.sizes["down", 1][2:]) <= LIMIT
