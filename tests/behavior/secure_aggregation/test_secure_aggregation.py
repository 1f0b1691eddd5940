"""Compression under Flower's secure aggregation: the ways, the sums and the privacy."""

import logging
import re
from copy import deepcopy

import numpy as np
import pytest
from flwr.app import Message
from flwr.client.mod import fixedclipping_mod, secagg_mod, secaggplus_mod
from flwr.common import ndarrays_to_parameters, parameters_to_ndarrays
from flwr.common.secure_aggregation.secaggplus_constants import Key
from flwr.server.strategy import (
    DifferentialPrivacyClientSideFixedClipping,
    DifferentialPrivacyServerSideFixedClipping,
)
from flwr.server.workflow import SecAggPlusWorkflow, SecAggWorkflow
from flwr.server.workflow.default_workflows import default_fit_workflow

from fl_lowrank.clients import CompressionMod, ContextHome, FileHome
from fl_lowrank.clients.storage.default import load_from_context
from fl_lowrank.codecs.numbers import write_varint
from fl_lowrank.errors import SettingError, WireError
from fl_lowrank.legacy import masked
from fl_lowrank.legacy.windows import Plan, Ranges, Window
from fl_lowrank.strategies import Compressed
from fl_lowrank.tools.testing import Fault, Faults
from fl_lowrank.wire.framing import seal
from tests.support.legacy_secure import (
    BOTH_MODS,
    EXACT,
    NUM_CLIENTS,
    ROUNDING,
    Recording,
    compute_mean_update,
    create_model,
    draw_update,
    federate,
    federate_plainly,
    is_masked_reply,
    jump_in,
    list_warnings,
    on_client,
    take_steps,
)
from tests.support.platforms import posix_only


@pytest.fixture(autouse=True)
def _capture_info(caplog):
    caplog.set_level(logging.INFO, "flwr")


def count_bytes(outcome):
    return np.array([outcome.grid.bytes_up, outcome.grid.bytes_down])


def assert_same_models(ours, plain):
    for a, b in zip(ours.inner.models[-1], plain.inner.models[-1], strict=True):
        np.testing.assert_allclose(
            a, b, rtol=1e-6, atol=len(plain.inner.means) * ROUNDING
        )


def is_second_request(message):
    config = message.content.config_records.get("getpropertiesins.config", {})
    return masked.OMITTED_BITS_KEY in config


# The three ways


def test_two_lines_compress_and_count_as_plain_flower(caplog):
    def create_strategy():
        return Recording(create_model(), fraction_evaluate=1.0)

    ours = federate(num_rounds=4, inner=create_strategy())
    plain = federate_plainly(num_rounds=4, inner=create_strategy())
    assert ours.list_ways(1) == ["packed", "packed"]
    assert ours.list_ways(4) == ["window", "full"]
    assert ours.measure_error(1) < EXACT
    assert all(0.002 < ours.measure_error(r) < 0.011 for r in (2, 3, 4))
    assert ours.measure_error(4, index=1) < EXACT
    ledger = ours.strategy.ledger
    assert ledger.round(4)["bytes_up"] < ledger.round(4)["bytes_up_dense"] / 6
    sent, dense = zip(*map(ledger.count_message_bytes, ("up", "down")), strict=True)
    assert sent == pytest.approx(count_bytes(ours), rel=0.03)
    assert dense == pytest.approx(count_bytes(plain), rel=0.01)
    for direction in "up", "down":
        rows = [row for row in ledger.arrays() if row["direction"] == direction]
        total = sum(row["bytes_dense"] for row in rows)
        assert total == sum(r[f"bytes_{direction}_dense"] for r in ledger.rounds())
    assert not list_warnings(caplog)
    first = next(m for m in caplog.messages if "secure aggregation;" in m)
    assert 'set uplink="identity()", downlink=None' in first


def test_each_kind_of_array_takes_its_way():
    rng = np.random.default_rng(1)
    weights = [rng.normal(0.0, 0.1, (60, 50)).astype(np.float32) for _ in range(5)]
    pruned, padded, mixed, listed, ordinary = weights
    pruned[rng.random(pruned.shape) < 0.3] = 0.0
    padded[:4] = 0.0
    mixed[:, 3] = 1.0
    ways = {
        "full": [pruned, padded, mixed, np.abs(ordinary) + 0.1],
        "packed": [listed, np.array(3.0, np.float32), np.zeros((0, 3))],
        "window": [ordinary],
    }
    statistics = [rng.normal(0.0, 0.1, 5000), np.ones(5000), np.array(0)]
    model = [x for arrays in ways.values() for x in arrays] + statistics

    def work(arrays, client, round_):
        new = take_steps()(arrays, client, round_)
        new[0] *= arrays[0] != 0.0
        new[1][:4] = 0.0
        new[5], new[-1] = np.array(3.0), np.array(7)
        return new

    ours = federate(work, 2, model=model, exact=4)
    expected = [way for way, arrays in ways.items() for _ in arrays]
    assert ours.list_ways(2) == [*expected, "full", "full", "packed"]
    last, plain = ours.inner.models[2], federate_plainly(work, 2, model=model)
    assert np.array_equal(last[0] == 0.0, plain.inner.models[2][0] == 0.0)
    assert not last[1][:4].any()
    for index in 2, 3, 4, 5, 6, 8, 9, 10:
        wanted = plain.inner.models[2][index]
        np.testing.assert_allclose(last[index], wanted, atol=2 * ROUNDING)


def test_an_array_that_changes_its_shape_later_is_packed():
    def work(arrays, client, round_):
        new = take_steps()(arrays, client, round_)
        return [new[0][:50], new[1], np.ones(7)] if round_ == 3 else new

    ours = federate(work, downlink=None)
    first, _, added = ours.inner.means[3]
    wanted = ours.inner.models[2][0] + compute_mean_update((200, 100), 3)
    np.testing.assert_allclose(first, wanted[:50], atol=ROUNDING)
    np.testing.assert_allclose(added, 1.0, atol=ROUNDING)


def test_returned_deltas_arrive_as_with_plain_flower():
    class AddingDeltas(Recording):
        def aggregate_fit(self, server_round, results, failures):
            super().aggregate_fit(server_round, results, failures)
            pairs = zip(self.models[-1], self.means[server_round], strict=True)
            return ndarrays_to_parameters([x + delta for x, delta in pairs]), {}

    def work(arrays, client, round_):
        return [draw_update(x.shape, client, round_) for x in arrays]

    ours = federate(work, inner=AddingDeltas(create_model()))
    assert ours.list_ways(3) == ["packed", "packed"]
    assert max(ours.measure_error(round_) for round_ in (1, 2, 3)) < EXACT


@pytest.mark.parametrize("accumulates", [False, True])
def test_counts_arrive_as_with_plain_flower(accumulates):
    usual = np.random.default_rng(0).poisson(1.5, (50, 100))

    def work(arrays, client, round_):
        counts = usual + (np.random.default_rng(round_).random(usual.shape) < 0.05)
        counts = counts + accumulates * arrays[2] / 4
        return [*take_steps()(arrays[:2], client, round_), counts]

    model = create_model(np.zeros(usual.shape))
    ours, plain = (run(work, 4, model=model) for run in (federate, federate_plainly))
    assert ours.list_ways(4) == ["window", "full", "full"]
    found, wanted = (outcome.inner.models[4][2] for outcome in (ours, plain))
    np.testing.assert_allclose(found, wanted, atol=3 * ROUNDING)


def test_each_client_rounds_its_model_with_a_dither_of_its_own():
    dithers = set()

    def record(message, context, app):
        if plan := message.content.get(masked.PLAN_KEY):
            dithers.add(masked.unpack_plan(plan[masked.PLAN_KEY]).dither)
        return app(message, context)

    federate(num_rounds=2, mods=[record, *BOTH_MODS])
    assert len(dithers) > NUM_CLIENTS


@pytest.mark.parametrize(("preset", "target"), [("compact", 0.1), ("precise", 0.001)])
def test_a_preset_sets_the_target(preset, target):
    assert (
        target / 4.4 < federate(num_rounds=2, preset=preset).measure_error(2) < target
    )


def test_control_variates_tighten_the_target():
    model = create_model()
    ours = federate(num_rounds=2, model=model + [np.zeros_like(x) for x in model])
    assert ours.list_ways(2)[0] == "window"
    assert ours.measure_error(2) < 0.001 + EXACT


@pytest.mark.parametrize(
    ("settings", "way"),
    [
        pytest.param(
            {"uplink": "identity()", "downlink": None}, "packed", id="identity"
        ),
        ({"uplink": "identity()", "downlink": True}, "full"),
        ({"uplink": "identity()"}, "full"),
        ({"uplink": "f16()", "downlink": None, "feedback": "plain"}, "full"),
    ],
)
def test_lossless_settings_give_the_plain_sum(settings, way):
    ours = federate(num_rounds=2, **settings)
    assert ours.list_ways(2) == [way, way]
    assert ours.measure_error(2) < EXACT


def test_flowers_dp_wrapper_gets_plans_that_ignore_the_sum(caplog):
    def wrap(inner):
        private = DifferentialPrivacyClientSideFixedClipping(inner, 0.0, 1e3, 3)
        return Compressed(private, seed=0)

    mods = [*BOTH_MODS, fixedclipping_mod]
    for scale in 1.0, 100.0:
        ours = federate(take_steps(lambda _, s=scale: s), 2, wrap=wrap, mods=mods)
        assert ours.list_ways(2) == ["full", "full"]
        assert ours.measure_error(2, scale) < EXACT
    assert "topk" not in caplog.text


def test_the_first_round_after_a_resume_is_packed_and_exact(tmp_path):
    path = tmp_path / "checkpoint"
    saved = federate(num_rounds=2, checkpoint=path).inner.models[2][0]
    ours = federate(num_rounds=4, checkpoint=path, resume=path)
    assert [ours.list_ways(r)[0] for r in (3, 4)] == ["packed", "window"]
    wanted = saved + compute_mean_update(saved.shape, 3)
    np.testing.assert_allclose(ours.inner.means[3][0], wanted, atol=ROUNDING)


# No wrong sum


@pytest.mark.parametrize(("before", "after"), [(0.02, 2.0), (3.0, 0.03)])
def test_a_step_that_changes_a_hundredfold_is_fetched_in_full(before, after, caplog):
    calls = []

    def work(arrays, client, round_):
        calls.append((round_, client))
        return take_steps(lambda r: before if r < 3 else after)(arrays, client, round_)

    ours = federate(work, 4)
    assert [ours.count_fetched(r) > 0 for r in (2, 3, 4)] == [False, True, False]
    change = ours.inner.models[3][0] - ours.inner.models[2][0]
    wanted = after * compute_mean_update(change.shape, 3)
    # A compressed model is rounded on both ends, which may add as much again.
    np.testing.assert_allclose(change, wanted, atol=2 * ROUNDING)
    assert len(calls) == len(set(calls)) == 4 * NUM_CLIENTS
    sent, _ = ours.strategy.ledger.count_message_bytes("up")
    assert sent == pytest.approx(ours.grid.bytes_up, rel=0.03)
    assert not list_warnings(caplog)


@posix_only("fork")
@pytest.mark.parametrize("home", ["files", "context"])
def test_omitted_bits_survive_the_process(home, tmp_path):
    memory = FileHome(tmp_path) if home == "files" else ContextHome()
    mods, options = (
        [CompressionMod(memory=memory), secaggplus_mod],
        {"new_process": True},
    )
    ours = federate(jump_in(2), 2, mods=mods, grid_options=options)
    assert ours.count_fetched(2) > 0
    assert ours.measure_error(2, 2.0) < EXACT


def fail(message, context, app):
    raise RuntimeError("the client is gone")


def lose_state(message, context, app):
    context.state.pop(masked.OMITTED_BITS_KEY)
    return app(message, context)


def truncate_answer(message, context, app):
    reply = app(message, context)
    properties = reply.content["getpropertiesres.properties"]
    properties[masked.OMITTED_BITS_KEY] = properties[masked.OMITTED_BITS_KEY][:-9]
    return reply


def on_second_request(mod):
    def disturb(message, context, app):
        if is_second_request(message):
            return mod(message, context, app)
        return app(message, context)

    return on_client(1, [disturb, *BOTH_MODS])


@pytest.mark.parametrize("mod", [lose_state, fail, truncate_answer])
def test_an_overflow_without_all_bits_keeps_the_old_model(mod, caplog):
    ours = federate(jump_in(2), 4, mods=on_second_request(mod))
    assert list(ours.inner.means) == [1, 3, 4]
    assert np.array_equal(ours.inner.models[2][0], ours.inner.models[1][0])
    assert [ours.list_ways(r)[0] for r in (2, 3, 4)] == ["window", "full", "window"]
    assert ours.measure_error(3, 2.0) < EXACT
    (warning,) = list_warnings(caplog)
    assert "round 2 keeps the old model" in warning
    assert "partition-1" in warning


@pytest.mark.parametrize(("scale", "is_used"), [(0.13, True), (0.01, False)])
def test_a_coarse_sum_warns_and_is_used_only_above_its_noise(scale, is_used, caplog):
    work = take_steps(lambda round_: 1.0 if round_ == 1 else scale)
    ours = federate(work, mods=on_second_request(fail))
    (warning,) = list_warnings(caplog)
    if is_used:
        stated = float(re.search(r"an NMSE of (\S+)\. ", warning)[1])
        assert stated == pytest.approx(ours.measure_error(2, scale), rel=0.1)
    else:
        assert "round 2 keeps the old model" in warning
        assert np.array_equal(ours.inner.models[2][0], ours.inner.models[1][0])
    assert ours.list_ways(3)[0] == "full"


@pytest.mark.parametrize(("timeout", "expected"), [(50.0, 50.0), (None, 20.0)])
def test_the_second_request_has_the_workflows_timeout(timeout, expected):
    limits = []

    def record(message, context, app):
        limits.append(message.metadata.ttl)
        return app(message, context)

    workflow = SecAggPlusWorkflow(3, 2, timeout=timeout)
    mods = on_second_request(record)
    federate(jump_in(2), 2, mods=mods, workflow=workflow, node_timeout=20.0)
    assert limits == [expected]


@pytest.mark.parametrize("position", [500, 0, 5, -1])
def test_a_damaged_reply_is_a_dropout(position, caplog):
    def damage(message, context, app):
        reply = app(message, context)
        if is_masked_reply(reply) and message.metadata.group_id == "2":
            record = reply.content[masked.STAGE_RECORD]
            frame = bytearray(record[masked.MASKED_KEY][0])
            frame[position] ^= 4
            record[masked.MASKED_KEY] = [bytes(frame)]
        return reply

    ours = federate(mods=on_client(0, [damage, *BOTH_MODS]))
    assert ours.measure_error(2, clients=(1, 2)) < 0.02
    assert ours.measure_error(3) < 0.02
    assert ours.strategy.ledger.round(2)["dropped"] == 1
    (warning,) = list_warnings(caplog)
    assert "counts as a dropout" in warning


@pytest.mark.parametrize("stage", ["setup", "collect_masked_vectors", "unmask"])
def test_a_dropout_leaves_the_mean_of_the_others(stage):
    def drop(message, context, app):
        record = message.content.config_records.get(masked.STAGE_RECORD, {})
        if record.get("stage") == stage and message.metadata.group_id == "2":
            raise RuntimeError("the client is gone")
        return app(message, context)

    ours = federate(mods=on_client(0, [drop, *BOTH_MODS]))
    if stage == "setup":  # Flower halts, since it lacks the shares of that client
        assert list(ours.inner.means) == [1, 3]
    else:
        clients = (0, 1, 2) if stage == "unmask" else (1, 2)
        assert ours.measure_error(2, clients=clients) < 0.02
    assert ours.measure_error(3) < 0.02


@pytest.mark.parametrize("halted", [1, 3])
def test_a_halted_round_keeps_the_model(halted):
    def work(arrays, client, round_):
        if round_ == halted and client > 0:
            raise RuntimeError("the client is gone")
        return take_steps()(arrays, client, round_)

    ours = federate(work, halted + 1)
    assert halted not in ours.inner.means
    assert ours.list_ways(halted + 1)[0] == ("packed" if halted == 1 else "window")
    assert ours.measure_error(halted + 1) < 0.011


@pytest.mark.parametrize("kind", ["request", "reply"])
def test_a_masked_message_that_arrives_twice_counts_once(kind):
    class Repeating(Faults):
        is_due = False

        def at(self, exchange, node, attempt):
            is_hit = self.is_due and node == 1
            return Fault(**{kind: (0, 0)}) if is_hit else Fault()

    class Workflow(SecAggPlusWorkflow):
        def collect_masked_vectors_stage(self, grid, context, state):
            faults.is_due = bool(inner.means)
            is_done = super().collect_masked_vectors_stage(grid, context, state)
            faults.is_due = False
            return is_done

    faults, inner = Repeating(), Recording(create_model())
    ours = federate(
        inner=inner, workflow=Workflow(3, 2), grid_options={"faults": faults}
    )
    assert list(inner.means) == [1, 2, 3]
    assert max(ours.measure_error(round_) for round_ in (2, 3)) < 0.011


def test_clients_that_cannot_train_a_compressed_model_get_the_exact_one():
    inner = Recording(create_model())

    def work(arrays, client, round_):
        assert np.array_equal(arrays[0], inner.models[-1][0].astype(np.float32))
        return take_steps()(arrays, client, round_)

    assert list(federate(work, 4, inner=inner).inner.means) == [1, 3, 4]


class Scaling:
    """A wrapper that changes the results before the wrapped strategy gets them."""

    def __init__(self, strategy):
        self.strategy = strategy

    def __getattr__(self, name):
        return getattr(self.strategy, name)

    def aggregate_fit(self, server_round, results, failures):
        for _, result in results:
            arrays = parameters_to_ndarrays(result.parameters)
            result.parameters = ndarrays_to_parameters([x * 0.999999 for x in arrays])
        return self.strategy.aggregate_fit(server_round, results, failures)


def clip_on_server(strategy):
    return DifferentialPrivacyServerSideFixedClipping(strategy, 0.0, 5.0, NUM_CLIENTS)


@pytest.mark.parametrize("outer", [clip_on_server, Scaling])
@pytest.mark.parametrize("uplink", ["identity()", "auto"])
def test_a_sum_that_an_outer_wrapper_has_changed_is_discarded(outer, uplink, caplog):
    ours = federate(
        num_rounds=4, wrap=lambda s: outer(Compressed(s, uplink, downlink=True, seed=0))
    )
    assert list(ours.inner.means) == [1, 4]
    assert list(ours.plans) == [1, 2, 3]
    assert ours.measure_error(4) < EXACT
    first, second = list_warnings(caplog)
    assert "If the next round fails too" in first
    assert "so later rounds are not compressed" in second


def test_a_sum_that_has_bypassed_the_wrapper_ends_the_run():
    class Bypassing(Compressed):
        def aggregate_fit(self, server_round, results, failures):
            if server_round == 1:
                return super().aggregate_fit(server_round, results, failures)
            return results[0][1].parameters, {}

    inner = Recording(create_model())
    with pytest.raises(SettingError, match="call its aggregate_fit in every round"):
        federate(inner=inner, wrap=Bypassing)
    assert len(inner.models) == 2  # nothing has evaluated the wrong sum


def test_weights_that_return_in_other_places_are_sent_exactly():
    class Prepending(Recording):
        def aggregate_fit(self, *arguments):
            mean, metrics = super().aggregate_fit(*arguments)
            arrays = [self.models[0][0], *parameters_to_ndarrays(mean)]
            return ndarrays_to_parameters(arrays), metrics

    def work(arrays, client, round_):
        return take_steps()(arrays[1:], client, round_)

    inner = Prepending([np.ones((50, 60), np.float32), *create_model()])
    assert federate(work, inner=inner).measure_error(3, index=1) < EXACT


def test_packed_arrays_work_inside_an_outer_wrapper(caplog):
    settings = {"uplink": "identity()", "downlink": None, "seed": 0}
    ours = federate(
        num_rounds=2, wrap=lambda s: clip_on_server(Compressed(s, **settings))
    )
    assert ours.measure_error(2) < EXACT
    assert not list_warnings(caplog)


@pytest.mark.parametrize(
    ("ranges", "way"),
    [
        ({"modulus_range": 2**24, "clipping_range": 3.3, "max_weight": 300}, "window"),
        ({"modulus_range": 2**44, "quantization_range": 10**9 + 1}, "window"),
        ({"modulus_range": 2**60}, "packed"),
    ],
)
def test_other_ranges_survive_an_overflow(ranges, way):
    ours = federate(jump_in(2), workflow=SecAggPlusWorkflow(3, 2, **ranges))
    assert ours.list_ways(2)[0] == ours.list_ways(3)[0] == way
    assert ours.measure_error(2, 2.0) < EXACT
    assert ours.measure_error(3, 2.0) < 0.011


# Apps keep working


def test_secagg_and_a_subclass_that_edits_its_stages_work():
    class Editing(SecAggWorkflow):
        def setup_stage(self, grid, context, state):
            is_done = super().setup_stage(grid, context, state)
            for content in state.nid_to_fitins.values():
                content["fitins.config"]["round"] += 10
            return is_done

    work = take_steps()
    ours = federate(
        lambda arrays, client, round_: work(arrays, client, round_ - 10),
        2,
        mods=[CompressionMod(), secagg_mod],
        workflow=Editing(2),
    )
    assert ours.list_ways(2)[0] == "window"
    assert ours.measure_error(2) < 0.011


def mask_training_first(message, context, app):
    """The other order, which the registration cannot see."""
    if message.metadata.message_type == "train":
        return secaggplus_mod(message, context, app)
    return app(message, context)


@pytest.mark.parametrize(
    ("mods", "words"),
    [
        pytest.param([secaggplus_mod], "is not wrapped", id="not wrapped"),
        ([secaggplus_mod, CompressionMod()], "secaggplus_mod comes before"),
        ([mask_training_first, CompressionMod()], "found no masked arrays"),
    ],
)
def test_a_client_takes_part_uncompressed(mods, words, caplog):
    ours = federate(jump_in(2), mods=on_client(1, mods))
    assert ours.count_fetched(2) > 0
    assert ours.measure_error(2, 2.0) < EXACT
    assert ours.list_ways(3)[0] == "window"
    assert ours.measure_error(3, 2.0) < 0.011
    of_server = [
        text for text in list_warnings(caplog) if text.startswith("Compressed")
    ]
    assert sum(words in warning for warning in of_server) == 1


def test_a_client_without_its_reference_trains_once_in_the_same_round(caplog):
    calls = []

    def forget(message, context, app):
        record = message.content.config_records.get(masked.STAGE_RECORD, {})
        if record.get("stage") == "setup" and message.metadata.group_id == "3":
            context.state.clear()
        return app(message, context)

    def work(arrays, client, round_):
        calls.append((round_, client))
        return take_steps()(arrays, client, round_)

    ours = federate(work, mods=on_client(1, [forget, *BOTH_MODS]))
    assert "its request again" in caplog.text
    assert len(calls) == len(set(calls)) == 3 * NUM_CLIENTS
    assert ours.measure_error(3) < 0.011


def test_groups_get_the_mean_of_their_own_models():
    class Groups(Recording):
        def configure_fit(self, server_round, parameters, client_manager):
            pairs = super().configure_fit(server_round, parameters, client_manager)
            other = deepcopy(pairs[0][1])
            arrays = parameters_to_ndarrays(parameters)
            other.parameters = ndarrays_to_parameters([x * 0.5 for x in arrays])
            pairs.sort(key=lambda pair: pair[0].node_id)
            return [(pairs[0][0], other), *pairs[1:]]

    ours = federate(inner=Groups(create_model()), uplink="identity()", downlink=True)
    assert ours.list_ways(3)[0] == "full"
    assert_same_models(ours, federate_plainly(inner=Groups(create_model())))


def test_uplink_none_leaves_the_messages_untouched():
    ours, plain = federate(num_rounds=2, uplink=None), federate_plainly(num_rounds=2)
    assert not ours.plans
    assert len(ours.grid.messages) == len(plain.grid.messages)
    assert count_bytes(ours) == pytest.approx(count_bytes(plain), rel=0.001)
    sent, dense = ours.strategy.ledger.count_message_bytes("up")
    assert (sent, dense) == pytest.approx((plain.grid.bytes_up,) * 2, rel=0.01)


class Pushing:
    def __init__(self, grid):
        self.grid = grid

    def send_and_receive(self, messages, timeout=None):
        return self.grid.pull_messages(self.grid.push_messages(messages))


class Bypassing(Pushing):
    def send_and_receive(self, messages, timeout=None):
        cls = type(self.grid)
        return cls.pull_messages(self.grid, cls.push_messages(self.grid, messages))


@pytest.mark.parametrize("other", [Pushing, Bypassing])
def test_another_grid_passes_untouched_with_one_warning(other, caplog):
    def workflow(grid, context):
        SecAggPlusWorkflow(3, 2)(other(grid), context)

    ours = federate(num_rounds=2, workflow=workflow)
    assert not ours.plans
    assert ours.measure_error(2) < EXACT
    (warning,) = list_warnings(caplog)
    assert "continues without compression" in warning


@pytest.mark.parametrize(
    "wrap_grid", [lambda grid: grid, Bypassing], ids=["own", "other"]
)
def test_a_first_round_without_masks_does_not_turn_compression_off(wrap_grid, caplog):
    """Only a secure sum that has passed another Grid does."""

    def workflow(grid, context):
        if context.strategy.inner.means:
            SecAggPlusWorkflow(3, 2)(grid, context)
        else:
            default_fit_workflow(wrap_grid(grid), context)

    def mask_after_first_round(message, context, app):
        if "fitins.config" in message.content and message.metadata.group_id == "1":
            return app(message, context)
        return secaggplus_mod(message, context, app)

    mods = [CompressionMod(), mask_after_first_round]
    ours = federate(num_rounds=2, workflow=workflow, mods=mods)
    assert list(ours.plans) == [2]
    assert not list_warnings(caplog)


@pytest.mark.parametrize("key", ["MASKED_PARAMETERS", "MOD_RANGE", "STAGE"])
def test_a_flower_with_other_messages_passes_untouched(key, monkeypatch, caplog):
    monkeypatch.setattr(Key, key, "renamed")
    ours = federate()
    assert set(ours.plans) <= {1}
    assert max(ours.measure_error(round_) for round_ in (1, 2, 3)) < EXACT
    (warning,) = list_warnings(caplog)
    assert "has changed its messages" in warning


@pytest.mark.parametrize(
    ("settings", "words"),
    [
        ({"uplink": "topk(fraction=0.1)"}, r'uplink="auto", "identity\(\)" or None'),
        ({"uplink": "0: f16(); *: auto"}, "Choose the precision with preset="),
        ({"feedback": "ef21"}, 'feedback="ef" or "plain"'),
        ({"personal": 1}, "no personal="),
    ],
)
def test_settings_that_need_the_updates_are_rejected_at_once(settings, words):
    grids = []
    with pytest.raises(SettingError, match=words):
        federate(prepare=grids.append, **settings)
    assert not grids[0].messages


# Privacy


def test_other_data_with_the_same_masked_reply_gives_the_same_bytes():
    seen = []

    def never(*arguments):
        raise AssertionError("the mod has read the client's data")

    mod = CompressionMod(gradient=never, memory=ContextHome())

    def serve_twice(message, context, app):
        if "fitins.config" not in message.content:
            return mod(message, context, app)
        twin_message, twin_context = deepcopy((message, context))
        replies = []

        def record(message, context):
            replies.append(deepcopy((reply := app(message, context)).content))
            return reply

        def train_on_other_data(message, context):
            message.content["fitins.config"]["round"] += 50
            assert app(message, context).content != replies[0]
            return Message(replies[0], reply_to=message)

        reply = mod(message, context, record)
        twin = mod(twin_message, twin_context, train_on_other_data)
        own = [key for key in context.state if key.startswith("fl-lowrank")]
        assert twin.content == reply.content
        assert all(twin_context.state[key] == context.state[key] for key in own)
        assert load_from_context(context) is None  # no residual
        seen.append(sorted(reply.content))
        return reply

    options = {"raise_errors": True}
    ours = federate(
        mods=on_client(0, [serve_twice, secaggplus_mod]), grid_options=options
    )
    assert ours.list_ways(3)[0] == "window"
    fields = "metrics", "num_examples", "parameters", "status"
    assert seen == [[*(f"fitres.{name}" for name in fields), masked.STAGE_RECORD]] * 3


# Formats

PLAN = Plan(Ranges(8.0, 2**22, 32, 1000.0, 3), 7, (Window(2, 9), None))
SEED = (7).to_bytes(8, "little")


def test_a_plan_survives_its_format():
    assert masked.unpack_plan(masked.pack_plan(PLAN)) == PLAN


@pytest.mark.parametrize(
    "plan",
    [
        Plan(Ranges(np.nan, 2**22, 32, 1000.0, 3), 7, ()),
        Plan(Ranges(8.0, 2**22, 200, 1000.0, 3), 7, ()),
        Plan(PLAN.ranges, 7, (Window(20, 20),)),
    ],
)
def test_an_impossible_plan_is_refused(plan):
    with pytest.raises(WireError, match="plan: expected"):
        masked.unpack_plan(masked.pack_plan(plan))


@pytest.mark.parametrize(
    "body",
    [
        bytes(8) + b"\1\1abcd",  # another round
        SEED,
        SEED + b"\1\2abcd",
        SEED + b"\2" + b"\xff\xff\xff\xff\x0f" * 2,  # 2 ** 64 entries
        SEED + b"\x7f",
        SEED + b"\1\0",  # no weight
        SEED + b"\1\1abcd\3\0" + 2 * write_varint(2**40),  # empty, but impossible
        pytest.param(SEED + b"\1\1abcd" + b"\1\0" * 5_000_000, id="many arrays"),
    ],
)
def test_a_forged_frame_is_refused(body):
    with pytest.raises(WireError):
        masked.expand_reply([seal(body, magic=b"FW")], PLAN, [np.zeros(4)])
