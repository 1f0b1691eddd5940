"""A device's messages stay within its byte limits, and training goes on."""

import logging

import numpy as np
import pytest
from flwr.app import Array, ConfigRecord, Message, RecordDict
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.limits import DOWNLOAD_KEY, UPLOAD_KEY
from fl_lowrank.strategies import CompressedGrid, FedBuff
from fl_lowrank.tools.testing import Fault, ScriptedFaults
from tests.support.limited_fleet import (
    BOTH,
    FRONT_ENDS,
    LIMIT,
    Fleet,
    draw_model,
    measure_distance,
    to_record,
)


def check_limits(fleet, num_rounds, limit=LIMIT):
    """Check all of the limited site's rounds; only its first model is exempt."""
    up, down = fleet.sum_rounds("up"), fleet.sum_rounds("down", skip=1)
    assert len(up) >= num_rounds
    assert 0.6 * limit < max(up.values()) <= limit
    assert 0.6 * limit < max(down.values()) <= limit


def assert_equal_models(a, b):
    assert all(np.array_equal(a[name], b[name]) for name in b)


@pytest.mark.parametrize("evaluates", [False, True])
@pytest.mark.parametrize("front_end", FRONT_ENDS)
def test_each_round_is_within_the_limits(front_end, evaluates):
    fleet = Fleet()
    fleet.run(8, front_end, evaluates=evaluates)
    check_limits(fleet, 3 if front_end == "FedBuff" else 8)
    usage = fleet.get_usage()
    assert max(usage["largest_up"], usage["largest_down"]) <= LIMIT
    assert max(size for _, size in fleet.sizes["up", 0]) > 1.5 * LIMIT
    start = measure_distance(fleet.model, fleet.optimum)
    assert measure_distance(fleet.models[8], fleet.optimum) < 0.3 * start


@pytest.mark.parametrize(
    "settings",
    [
        {"uplink": "topk(0.3)"},
        {"uplink": "b*: identity(); *: qsgd(levels=64)"},
        {"uplink": "identity()", "downlink": True},
        {"uplink": "budget(bytes=5000)", "downlink": "budget(bytes=5000)"},
        {"feedback": "ef21", "memory": "per-node"},
        {"preset": "precise"},
        {"replays": True},
    ],
    ids=str,
)
def test_the_limits_hold_with_other_settings(settings):
    fleet = Fleet()
    fleet.run(**settings)
    check_limits(fleet, 5)


def test_the_limits_hold_when_the_model_gains_an_array():
    fleet = Fleet()
    fleet.optimum["b2"] = np.linspace(-1.0, 1.0, 100, dtype="f4")

    class Growing(FedAvg):
        def aggregate_train(self, server_round, replies):
            arrays, metrics = super().aggregate_train(server_round, replies)
            if server_round == 2:
                arrays["b2"] = Array(fleet.optimum["b2"] / 2)
            return arrays, metrics

    fleet.run(5, "CompressedGrid", inner=Growing())
    assert "b2" in fleet.received["train", 2][5]
    check_limits(fleet, 5)


def test_a_small_model_is_compressed_only_for_a_client_that_needs_it():
    model = {"w": np.random.default_rng(0).standard_normal((50, 50), "f4")}
    fleet = Fleet(model=model)
    fleet.run()
    check_limits(fleet, 5)
    assert {size for _, size in fleet.sizes["down", 0]} == {10_128}


@pytest.mark.parametrize("front_end", ["Compressed", "legacy"])
@pytest.mark.parametrize(("argument", "expected"), [(1500, 1500), ("1 MB", LIMIT)])
def test_the_smaller_of_argument_and_node_config_wins(front_end, argument, expected):
    fleet = Fleet(upload_limit=argument, download_limit=argument)
    fleet.run(3, front_end)
    check_limits(fleet, 3, expected)
    usage = fleet.get_usage()
    assert usage["upload_limit"] == usage["download_limit"] == expected


@pytest.mark.parametrize("front_end", FRONT_ENDS)
def test_a_limit_that_never_binds_changes_nothing(front_end):
    free, limited = Fleet({}), Fleet(dict.fromkeys(BOTH, "30kB"))
    free.run(5, front_end)
    limited.run(5, front_end)
    assert_equal_models(limited.models[5], free.models[5])
    assert not limited.errors
    if front_end != "legacy":  # whose arrays hold the request, with its deadline
        assert limited.sizes == free.sizes


def test_a_cut_delta_reaches_no_other_client():
    free, limited = Fleet({}), Fleet({DOWNLOAD_KEY: 600})
    free.run(2, evaluates=False)
    limited.run(2, evaluates=False)
    assert limited.sizes["down", 0] == free.sizes["down", 0]


def test_the_residual_delivers_what_the_upload_limit_leaves_out():
    """The client always proposes the same step, of which a message holds a part."""
    fleet = Fleet({UPLOAD_KEY: 600}, count=1)
    step = {name: x - fleet.model[name] for name, x in fleet.optimum.items()}
    fleet.step = lambda arrays: {
        n: (x + step[n]).astype("f4") for n, x in arrays.items()
    }
    inner = FedAvg(1.0, 0.0, 1, 1, 1)
    fleet.run(40, inner=inner, uplink="waterfill(nmse=0.01)", downlink=None)
    moved = {name: x - fleet.model[name] for name, x in fleet.models[40].items()}
    first = {name: x - fleet.model[name] for name, x in fleet.models[1].items()}
    assert np.mean(first["w0"] == 0.0) > 0.5
    mean = {name: x / 40 for name, x in moved.items()}
    assert np.mean(np.sign(mean["w0"]) == np.sign(step["w0"])) > 0.8
    assert measure_distance(mean, step) < measure_distance(first, step) / 2


@pytest.mark.parametrize(("limit", "steps_ahead"), [(LIMIT, False), ("1MB", True)])
def test_a_client_whose_upload_limit_binds_does_not_step_ahead(limit, steps_ahead):
    fleet = Fleet({UPLOAD_KEY: limit})
    fleet.run(4, evaluates=False, downlink=None)
    for round_ in 2, 3, 4:
        sent = fleet.models[round_ - 1]
        distances = [
            measure_distance(fleet.received["train", site][round_], sent)
            for site in (0, fleet.limited)
        ]
        assert [distance > 0.0 for distance in distances] == [True, steps_ahead]


def test_a_cut_update_is_no_longer_than_the_clients_own():
    fleet = Fleet({UPLOAD_KEY: 600}, count=1)
    fleet.run(10, inner=FedAvg(1.0, 0.0, 1, 1, 1), downlink=None, clipped=True)
    for round_, received in fleet.received["train", 0].items():
        trained = fleet.step(received)
        for name, x in fleet.models[round_].items():
            applied = np.linalg.norm(x - fleet.models[round_ - 1][name])
            assert applied <= 1.001 * np.linalg.norm(trained[name] - received[name])


def test_a_client_that_returns_catches_up_within_its_limit():
    fleet = Fleet()
    node = fleet.connect().node_ids[-1]

    class WithAbsence(FedAvg):
        def configure_train(self, server_round, *args):
            messages = super().configure_train(server_round, *args)
            is_absent = 3 <= server_round <= 15
            return [
                m for m in messages if not is_absent or m.metadata.dst_node_id != node
            ]

    fleet.run(24, inner=WithAbsence(fraction_evaluate=0.0))
    check_limits(fleet, 11)
    errors = [
        measure_distance(fleet.received["train", 2][r], fleet.models[r - 1])
        for r in (16, 24)
    ]
    assert errors[1] < 0.3 * errors[0]


@pytest.mark.parametrize("fault", [Fault(reply=()), Fault(request=())], ids=str)
@pytest.mark.parametrize("evaluates", [False, True])
def test_repeated_deltas_count_for_the_limit(fault, evaluates):
    faults = ScriptedFaults({(exchange, 2): fault for exchange in (4, 5, 6, 9)})
    fleet = Fleet(faults=faults)
    fleet.run(10, evaluates=evaluates)
    check_limits(fleet, 6)
    assert 10 in fleet.sum_rounds("up")


def test_running_statistics_arrive_exactly_and_only_once_in_a_round():
    fleet = Fleet({DOWNLOAD_KEY: 5000}, model=draw_model(channels=350))
    fleet.run(12)
    assert max(fleet.sum_rounds("down", skip=1).values()) <= 5000
    assert len(fleet.received["train", 2]) == 12
    for purpose, lag in ("train", 1), ("evaluate", 0):
        for round_, arrays in fleet.received[purpose, 2].items():
            expected = fleet.models[round_ - lag]["bn.running_var"]
            np.testing.assert_array_equal(arrays["bn.running_var"], expected)


def test_a_whole_model_is_exempt_and_logged_once(caplog):
    caplog.set_level(logging.INFO)
    fleet = Fleet(faults=ScriptedFaults({(4, 2): Fault(lose_memory=True)}))
    fleet.run(evaluates=False)
    whole = [size for _, size in fleet.sizes["down", 2] if size > LIMIT]
    assert len(whole) == 2
    assert fleet.get_usage()["exempt_down"] == sum(whole)
    assert fleet.get_usage()["largest_down"] <= LIMIT
    assert len(fleet.received["train", 2]) == 5
    (text,) = (text for text in caplog.messages if "is exempt" in text)
    assert "initial_arrays" in text


def test_with_initial_arrays_nothing_is_exempt():
    fleet = Fleet(initial_arrays=to_record(draw_model()))
    fleet.run()
    assert max(fleet.sum_rounds("down").values()) <= LIMIT
    assert fleet.get_usage()["exempt_down"] == 0


def test_the_model_that_flower_fetches_from_a_client_is_exempt():
    fleet = Fleet({}, upload_limit=LIMIT)
    ledger = fleet.run(2, "legacy", initial_parameters=None)
    rows = ledger.usage()
    assert [row["rounds"] for row in rows] == [2, 2, 2]
    assert all(0 < row["largest_up"] <= LIMIT for row in rows)
    assert sum(row["exempt_up"] for row in rows) > 40_000


def test_the_exact_model_is_exempt_after_all_clients_have_failed():
    fleet = Fleet()
    step = fleet.step

    def step_from_exact_model(arrays):
        last = fleet.models[max(fleet.models)]
        if len(fleet.models) > 1 and measure_distance(arrays, last) > 0.0:
            raise ValueError("wrong checksum")
        return step(arrays)

    fleet.step = step_from_exact_model
    fleet.run(4, evaluates=False)
    assert set(fleet.sum_rounds("up")) == {1, 3, 4}
    assert fleet.get_usage()["exempt_down"] > 40_000
    assert max(fleet.sum_rounds("up").values()) <= LIMIT


@pytest.mark.parametrize("limit", [600, 3000])
def test_no_client_evaluates_a_model_that_is_far_from_the_global_one(limit):
    fleet = Fleet({DOWNLOAD_KEY: limit})
    fleet.run(12)
    evaluated = fleet.received["evaluate", 2]
    assert 1 not in evaluated
    assert (12 in evaluated) == (limit == 3000)
    for round_, arrays in evaluated.items():
        way = measure_distance(fleet.models[round_], fleet.model)
        assert measure_distance(arrays, fleet.models[round_]) < 0.2 * way
    assert fleet.received["evaluate", 0].keys() == evaluated.keys()
    assert len(fleet.errors) == 3 * (12 - len(evaluated))
    assert all("would misrepresent" in reason for reason in fleet.errors)
    assert len(fleet.received["train", 2]) == 12


@pytest.mark.parametrize("key", BOTH)
@pytest.mark.parametrize(("limit", "count"), [(400, 1), (3000, 0)])
def test_a_limit_below_a_fifth_warns_once(key, limit, count, caplog):
    Fleet({key: limit}).run(evaluates=False)
    assert sum("less than a fifth" in text for text in caplog.messages) == count


def test_evaluation_replies_get_what_training_leaves(caplog):
    fleet = Fleet({UPLOAD_KEY: 43_000})
    fleet.returns_arrays = True
    fleet.run(3, "CompressedGrid")
    assert max(fleet.sum_rounds("up").values()) <= 43_000
    assert len(fleet.received["train", 2]) == len(fleet.errors) == 3
    assert sum("has refused a message" in text for text in caplog.messages) == 1


def test_a_second_message_and_a_query_get_what_is_left_of_the_round():
    fleet = Fleet(count=1)
    grid = CompressedGrid(fleet.connect())

    def send(round_, kind="train"):
        config = ConfigRecord({"server-round": round_})
        other = draw_model(round_)
        model = {name: x + 0.1 * other[name] for name, x in fleet.model.items()}
        content = RecordDict({"arrays": to_record(model), "config": config})
        (reply,) = grid.send_and_receive(
            [Message(content, fleet.grid.node_ids[0], kind)]
        )
        return reply.error.reason if reply.has_error() else None

    assert [send(1), send(2)] == [None, None]
    assert "used it up" in send(2)
    assert "cannot be compressed" in send(2, "query")
    assert send(3) is None
    check_limits(fleet, 3)


def test_fedbuff_lets_a_limited_client_train_once_for_each_version():
    fleet = Fleet()
    fleet.run(4, inner=FedBuff(3, 7, fraction_evaluate=0.0))
    check_limits(fleet, 4)
    assert len(fleet.sizes["up", 0]) > 2 * len(fleet.sizes["up", 2])


def test_fedbuff_warns_if_a_version_needs_more_than_the_limits_allow(caplog):
    fleet = Fleet({}, upload_limit=LIMIT)
    fleet.run(2, inner=FedBuff(3, 7, fraction_evaluate=0.0))
    assert 2 in fleet.models
    assert max(size for _, size in fleet.sizes["up", 2]) <= LIMIT
    assert sum("lower buffer_size" in text for text in caplog.messages) == 1


@pytest.mark.parametrize("channels", [0, 50])
def test_a_resumed_run_keeps_the_limits_the_usage_and_the_model(channels, tmp_path):
    model = draw_model(channels=channels)
    whole, parts = (Fleet(dict.fromkeys(BOTH, 3500), model=model) for _ in range(2))
    whole.run(9)
    parts.run(6, checkpoint=tmp_path / "run")
    ledger = parts.run(9, resume=tmp_path / "run")
    assert_equal_models(parts.models[9], whole.models[9])
    assert parts.sizes == whole.sizes
    assert parts.get_usage() == whole.get_usage()
    rows = ledger.usage()
    assert sum(r["bytes_up"] + r["bytes_down"] for r in rows) == ledger.bytes_of()


def test_the_usage_shows_what_each_client_has_sent_and_received():
    fleet = Fleet()
    ledger = fleet.run(4)
    for row in ledger.usage():
        site = int(row["client"].removeprefix("partition-"))
        assert row["rounds"] == 4
        assert row["upload_limit"] == row["download_limit"] == LIMIT * (site == 2)
        for direction in "up", "down":
            total = sum(size for _, size in fleet.sizes[direction, site])
            assert row[f"bytes_{direction}"] == total < row[f"socket_{direction}"]
    assert fleet.get_usage()["largest_up"] == max(fleet.sum_rounds("up").values())
    assert "1 of 3 clients were limited" in ledger.summary()
    longer = Fleet({}).run(8)
    assert "limited" not in longer.summary()
    assert longer.plain()["traffic"].shape == ledger.plain()["traffic"].shape


@pytest.mark.parametrize("channels", [0, 100])
@pytest.mark.parametrize("size", [500, 5000])
def test_a_budget_holds_for_the_whole_message_or_warns(size, channels, caplog):
    fleet = Fleet({}, model=draw_model(channels=channels))
    spec = f"budget(bytes={size})"
    fleet.run(evaluates=False, uplink=spec, downlink=spec)
    up = [size for _, size in fleet.sizes["up", 2]]
    down = [size for _, size in fleet.sizes["down", 2][1:]]
    warnings = [text for text in caplog.messages if "on the uplink takes" in text]
    if 8 * channels > size:
        assert warnings
    else:
        assert 0.8 * size < np.median(up + down) <= max(up + down) <= size
        assert not warnings
