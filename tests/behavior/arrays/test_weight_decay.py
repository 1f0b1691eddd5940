"""Weight decay travels as one factor per array, and changes nothing but bytes."""

from dataclasses import replace
from itertools import count

import numpy as np
import pytest
import torch
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.clients import CompressionMod, update_pipeline
from fl_lowrank.downlink import encoder
from fl_lowrank.strategies import Compressed
from fl_lowrank.tools.testing import LoopbackGrid
from tests.support import legacy_secure, moments_runs
from tests.support.downlink_runs import check_references, inner
from tests.support.front_ends import FRONT_ENDS, run_front_end
from tests.support.invalid_replies import on_reply
from tests.support.limited_fleet import count_bytes
from tests.support.small_runs import (
    Overriding,
    app_of,
    changing,
    logged,
    record_of,
    train,
)

SIDE, DECAY = 120, 0.01
UPLINK = "waterfill(nmse=0.05)"


def draw(shape, *key):
    return np.random.default_rng(key).standard_normal(shape, np.float32)


FIRST = 0.1 * draw((SIDE, SIDE), 0)


def take_step(w, client=0, decay=DECAY):
    """Decay, and add a gradient of rank 3 that has a tenth of the energy."""
    gradient = draw((SIDE, 3), 1, client) @ draw((3, SIDE), 2, client)
    return (1.0 - decay) * w + 2e-4 * gradient


def step(arrays, client):
    return {"w": take_step(arrays["w"], client)}


def federate(app=None, strategy=None, num_rounds=4, first=FIRST, **settings):
    strategy = Compressed(strategy or inner(), seed=0, **settings)
    grid = LoopbackGrid(app or app_of(step), 3)
    result = train(
        strategy, grid=grid, num_rounds=num_rounds, arrays=record_of(w=first)
    )
    return result.arrays["w"].numpy()


@pytest.fixture
def sent(monkeypatch):
    """The decays of each update and of each delta, by direction."""
    found = {"up": [], "down": []}
    list_decays, join_delta = update_pipeline.list_decays, encoder.join_delta

    def record_update(decays, layout):
        found["up"].append(dict(decays))
        return list_decays(decays, layout)

    def record_delta(decays, *parts):
        found["down"].append(dict(decays))
        return join_delta(decays, *parts)

    monkeypatch.setattr(update_pipeline, "list_decays", record_update)
    monkeypatch.setattr(encoder, "join_delta", record_delta)
    return found


@pytest.mark.parametrize("front_end", FRONT_ENDS)
@pytest.mark.parametrize("strategy", ["FedAvg", "FedAvgM"])
def test_each_front_end_trains_the_plain_model(front_end, strategy, sent):
    def run(**settings):
        options = {"strategy": strategy, "num_rounds": 6, "seed": 0}
        return run_front_end(
            front_end, [FIRST], step=lambda x: [take_step(*x)], **options, **settings
        ).final[0]

    plain = run(uplink="identity()", downlink=None)
    found = run(uplink=UPLINK)
    assert sent["up"][-1]["0"] == pytest.approx(DECAY, rel=0.2)
    assert sent["down"][-1]["0"] > DECAY / 2
    rounds_decay = DECAY * np.linalg.norm(plain)
    assert np.linalg.norm(found - plain) < 0.1 * rounds_decay


def test_sampled_clients_deliver_their_decay_at_once_and_almost_for_free():
    def measure(decay):
        def take(arrays, client):
            return {"w": take_step(arrays["w"], 0, decay)}

        strategy = Compressed(inner(0.1), UPLINK, downlink=None, seed=0)
        options = {"num_rounds": 5, "num_nodes": 20, "arrays": record_of(w=FIRST)}
        found = train(strategy, app_of(take), **options).arrays["w"].numpy()
        plain = FIRST
        for _ in range(5):
            before, plain = plain, take_step(plain, 0, decay)
        lag = np.linalg.norm(found - plain) / np.linalg.norm(plain - before)
        return lag, strategy.ledger.round(5)["bytes_up"]

    (_, control_bytes), (lag, num_bytes) = measure(0.0), measure(DECAY)
    assert lag < 0.5
    assert num_bytes < 1.5 * control_bytes


@pytest.mark.parametrize("strategy", [FedAvg, Overriding])
@pytest.mark.parametrize("order", ["C", "F"])
def test_the_mean_weights_factors_like_updates(strategy, order, sent):
    decays, examples = (0.0, 0.02, 0.1), (10, 30, 60)

    def take(arrays, client):
        return {"w": take_step(arrays["w"], client, decays[client])}

    app = app_of(take, n=examples.__getitem__)
    settings = {"uplink": "waterfill(nmse=0.0001)", "downlink": None}
    first = np.asarray(FIRST, order=order)
    found = federate(app, strategy(fraction_evaluate=0.0), 2, first, **settings)
    assert sorted(map(len, sent["up"][-3:])) == [0, 1, 1]
    plain = FIRST
    for _ in range(2):
        models = [take({"w": plain}, client)["w"] for client in range(3)]
        plain = np.average(models, 0, examples)
    np.testing.assert_allclose(found, plain, atol=2e-5)


@pytest.mark.parametrize("downlink", [None, "auto"])
def test_corrected_entries_decay_once(downlink, sent):
    first = FIRST.copy()
    first[:12] = abs(first[:12]) + 0.01
    calls = count()

    def take(arrays, client):
        w = take_step(arrays["w"], client)
        w[:12] = (1.0 - DECAY) * arrays["w"][:12]
        if next(calls) >= 9:  # the last round
            w[:12, ::30] = 1e-5
        return {"w": w}

    found = federate(app_of(take), first=first, uplink=UPLINK, downlink=downlink)
    assert all(sent["up"][-3:])
    assert found[:12].min() > 0.0
    if downlink is None:
        # The other tiny values wait in the residual.
        assert np.median(found[:12, ::30]) == pytest.approx(1e-5, rel=0.01)


def test_zeros_and_unchanged_rows_stay(sent):
    first = np.where(draw(FIRST.shape, 3) > 1.5, 0.0, FIRST)
    pruned = (first == 0.0) | (draw(FIRST.shape, 4) > 2.5)

    def prune(arrays, client):
        return {"w": np.where(pruned, 0.0, take_step(arrays["w"], client))}

    found = federate(app_of(prune), first=first, uplink=UPLINK)
    assert all([sent["up"][-1], sent["down"][-1]])
    np.testing.assert_array_equal(found == 0.0, pruned)

    def skip_row(arrays, client):
        w = take_step(arrays["w"], client)
        w[77] = arrays["w"][77]
        return {"w": w}

    np.testing.assert_array_equal(federate(app_of(skip_row))[77], FIRST[77])


@pytest.mark.parametrize(
    "settings",
    [
        {"clipped": True},
        {"feedback": "ef21", "uplink": UPLINK},
        {"uplink": "topk(fraction=0.1)"},
    ],
    ids=["clipped", "stateful", "topk"],
)
def test_some_updates_have_no_factor(settings, sent):
    federate(**settings)
    assert sent["up"] == [{}] * 12


def test_another_downlink_has_no_factor(sent):
    federate(downlink="topk(fraction=0.3)")
    assert sent["down"] == [{}] * 4


def test_secure_aggregation_has_factors_only_in_deltas(sent):
    def work(arrays, client, round_):
        return [0.95 * x for x in legacy_secure.take_steps()(arrays, client, round_)]

    found = legacy_secure.federate(work, 4).inner.models[4][0]
    assert not any(sent["up"])
    assert sent["down"][-1]
    plain = legacy_secure.federate_plainly(work, 4).inner.models[4][0]
    assert np.linalg.norm(found - plain) < 0.01 * np.linalg.norm(plain)


def test_moments_have_no_factor(sent):
    def create_model():
        torch.manual_seed(0)
        return torch.nn.Sequential(torch.nn.Embedding(40, 64), torch.nn.Linear(64, 40))

    def create_optimizer(model):
        return torch.optim.AdamW(model.parameters(), 0.01, weight_decay=2.0)

    strategy = Compressed(inner(), UPLINK, moments=True, seed=0)
    app = moments_runs.app(make=create_model, optimizer_of=create_optimizer)
    moments_runs.run(strategy, app, model=create_model())
    names = {name for decays in sent["up"] + sent["down"] for name in decays}
    assert "0.weight" in names
    assert names <= create_model().state_dict().keys()


def test_the_factors_count_toward_a_devices_limits(sent):
    sizes = []

    def measure(message, context, call_next):
        down, reply = count_bytes(message), call_next(message, context)
        sizes.append((count_bytes(reply), down))
        return reply

    def take(arrays, client):
        return {"w": take_step(arrays["w"]) + 3e-4 * draw(FIRST.shape, len(sizes))}

    mod = CompressionMod(upload_limit=2000, download_limit=2000)
    federate(app_of(take, [measure, mod]), uplink=UPLINK, num_rounds=5)
    assert all([sent["up"][-1], sent["down"][-1]])
    assert 1500 < np.min(sizes[-3:]) <= np.max(sizes[-3:]) <= 2000


@pytest.mark.parametrize(
    ("decays", "settings", "reason"),
    [
        ((1.0,), {}, "expected decays from 0"),
        ((-0.1,), {}, "expected decays from 0"),
        ((0.1, 0.1), {}, "expected 1 decay factors, found 2"),
        ((0.1,), {"clipped": True}, "has not allowed"),
        ((0.1,), {"feedback": "ef21"}, "has not allowed"),
        ((0.9,), {"max_norm": 5.0}, "norm"),
    ],
)
def test_a_forged_factor_is_rejected(decays, settings, reason):
    def forge(reply):
        return replace(reply, manifest=replace(reply.manifest, decays=decays))

    app = app_of(step, [changing(on_reply(forge), 0), CompressionMod()])
    with logged() as lines:
        found = federate(app, num_rounds=2, uplink=UPLINK, **settings)
    rejections = [line for line in lines if "rejected the reply of partition-0" in line]
    assert [reason in line for line in rejections] == [True, True]
    assert np.linalg.norm(found - FIRST) < 3 * DECAY * np.linalg.norm(FIRST)


@pytest.mark.parametrize("replays", [False, True])
def test_stored_deltas_outlast_a_resume(replays, sent, tmp_path):
    def run(grid, num_rounds, **settings):
        strategy = Compressed(inner(), UPLINK, replays=replays, seed=0, **settings)
        sample = strategy.inner.configure_train

        def leave_out_a_client(round_, *arguments):
            absent = grid.node_ids[0] if round_ in (2, 3, 4) else None
            messages = sample(round_, *arguments)
            return [m for m in messages if m.metadata.dst_node_id != absent]

        strategy.inner.configure_train = leave_out_a_client
        options = {"num_rounds": num_rounds, "arrays": record_of(w=FIRST)}
        result = train(strategy, grid=grid, **options)
        check_references(grid, strategy)
        return result.arrays["w"].numpy()

    whole = run(LoopbackGrid(app_of(step), 3), 6)
    assert sum(map(bool, sent["down"])) >= 4
    grid, path = LoopbackGrid(app_of(step), 3), tmp_path / "run.ckpt"
    run(grid, 3, checkpoint=path)
    np.testing.assert_array_equal(run(grid, 6, resume=path), whole)


@pytest.mark.parametrize("share", [0.5, 0.9])
def test_an_undone_downlink_error_is_not_restored_twice(share, sent):
    """Training moves towards a target that shrinks, which looks like decay."""

    def solve(w, round_):
        return w + share * (0.1**round_ * FIRST + 0.01 * draw(w.shape, round_) - w)

    calls = count(3)
    app = app_of(lambda arrays, _: {"w": solve(arrays["w"], next(calls) // 3)})
    settings = {"uplink": "waterfill(nmse=0.00001)", "feedback": "ef(ahead=0)"}
    found = federate(app, num_rounds=5, **settings)
    assert all(sent["up"][-3:])
    plain = FIRST
    for round_ in range(1, 6):
        before, plain = plain, solve(plain, round_)
    assert np.linalg.norm(found - plain) < 0.05 * np.linalg.norm(plain - before)
