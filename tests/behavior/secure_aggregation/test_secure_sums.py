"""Secure sums of other replies than trained weights, and of faulty replies."""

import numpy as np
import pytest
from flwr.client.mod import secaggplus_mod
from flwr.server.workflow import SecAggPlusWorkflow

from fl_lowrank.downlink.store import ReferenceStore
from fl_lowrank.legacy import masked
from fl_lowrank.strategies.legacy.secure import held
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
    is_masked_reply,
    list_warnings,
    on_client,
    take_steps,
)

SHAPE = create_model()[0].shape


class KeepingModel(Recording):
    """Keeps its model in even rounds, whose replies are gradients."""

    def aggregate_fit(self, server_round, results, failures):
        aggregated = super().aggregate_fit(server_round, results, failures)
        return aggregated if server_round % 2 else (None, {})


def alternate(arrays, client, round_):
    if round_ % 2:
        return take_steps()(arrays, client, round_)
    return [draw_update(x.shape, client, round_) for x in arrays]


def assert_true_gradients(outcome, round_, clients=range(NUM_CLIENTS)):
    wanted = compute_mean_update(SHAPE, round_, clients)
    np.testing.assert_allclose(outcome.inner.means[round_][0], wanted, atol=ROUNDING)


@pytest.mark.parametrize(
    "options",
    [
        pytest.param({}, id="default"),
        {"mods": on_client(1, [secaggplus_mod])},
        {"uplink": "identity()", "downlink": "topk(fraction=0.1)"},
    ],
)
def test_neither_gradients_nor_weights_keep_the_downlinks_error(options, caplog):
    inner = KeepingModel(create_model(), fraction_evaluate=1.0)
    ours = federate(alternate, inner=inner, **options)
    assert ours.list_ways(2)[0] != "packed"
    assert_true_gradients(ours, 2)
    assert ours.list_ways(3)[0] == "packed"
    assert ours.measure_error(3) < EXACT
    assert not [text for text in list_warnings(caplog) if "secure sum" in text]


def test_gradients_are_right_if_clients_hold_deltas_that_are_not_stored(monkeypatch):
    sampled, decoded, apply_delta = {}, [], held.apply_delta

    def work(arrays, client, round_):
        sampled.setdefault(round_, []).append(client)
        return alternate(arrays, client, round_)

    def record(*arguments):
        decoded.append(True)
        return apply_delta(*arguments)

    monkeypatch.setattr(held, "apply_delta", record)
    inner = KeepingModel(create_model(), 9, fraction_fit=0.1, min_fit_clients=3)
    ours = federate(work, 6, inner=inner, replays=True, downlink="topk(fraction=0.1)")
    assert decoded
    for round_ in 2, 4, 6:
        assert_true_gradients(ours, round_, sampled[round_])


def test_an_array_whose_copy_is_not_stored_warns_and_becomes_exact(monkeypatch, caplog):
    inner, write = KeepingModel(create_model()), ReferenceStore.write

    def write_until_full(*arguments):
        return {} if inner.means else write(*arguments)

    monkeypatch.setattr(ReferenceStore, "write", write_until_full)
    ours = federate(alternate, 4, inner=inner)
    (warning,) = (text for text in list_warnings(caplog) if "secure sum" in text)
    assert "in round 2, the secure sum of the arrays '0' contains" in warning
    assert ours.measure_error(3) < EXACT
    assert_true_gradients(ours, 4)


@pytest.mark.filterwarnings("ignore:invalid value")
def test_a_nan_costs_only_its_round(caplog):
    def work(arrays, client, round_):
        trained = take_steps()(arrays, client, round_)
        if client == 1 and round_ in (2, 4):
            trained[0][0, 0] = np.nan
        return trained

    # With this modulus, the checksums notice a NaN too, except once in 2 ** 34 rounds.
    ours = federate(work, 5, workflow=SecAggPlusWorkflow(3, 2, modulus_range=2**48))
    if 2 in ours.inner.means and np.array(np.nan).astype(np.int32) == 0:
        pytest.skip("this processor casts NaN to an ordinary value")
    assert list(ours.inner.means) == [1, 3, 5]
    assert ours.list_ways(5)[0] == "window"
    assert ours.measure_error(5) < 0.011
    warnings = list_warnings(caplog)
    assert len(warnings) == 2
    assert all("NaN, or a wrapper" in text for text in warnings)


@pytest.mark.parametrize(
    "mods", [pytest.param(BOTH_MODS, id="both mods"), [secaggplus_mod]]
)
@pytest.mark.parametrize(
    "change",
    [
        pytest.param(lambda arrays: [arrays[0][:1], arrays[1]], id="broadcast"),
        pytest.param(lambda arrays: arrays[:1], id="fewer"),
        pytest.param(lambda arrays: [*arrays, np.ones(3)], id="more"),
    ],
)
def test_a_reply_of_other_shapes_than_most_is_a_dropout(change, mods, caplog):
    def work(arrays, client, round_):
        trained = take_steps()(arrays, client, round_)
        return change(trained) if (client, round_) == (0, 2) else trained

    ours = federate(work, 2, mods=on_client(0, list(mods)))
    assert ours.measure_error(2, clients=(1, 2)) < 0.02
    assert ours.strategy.ledger.round(2)["dropped"] == 1
    assert "as in most replies" in caplog.text


def test_one_reply_without_masked_arrays_does_not_end_compression():
    def remove(message, context, app):
        reply = app(message, context)
        if is_masked_reply(reply) and message.metadata.group_id == "1":
            del reply.content[masked.STAGE_RECORD][masked.MASKED_KEY]
        return reply

    ours = federate(num_rounds=2, mods=on_client(0, [remove, *BOTH_MODS]))
    assert ours.measure_error(1, clients=(1, 2)) < 2 * EXACT
    assert ours.list_ways(2)[0] == "window"
