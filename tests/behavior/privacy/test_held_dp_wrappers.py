"""A DP wrapper that the app's wrapper holds counts as one in ``strategy``."""

from dataclasses import replace
from functools import cache
from unittest.mock import Mock

import flwr.server.strategy as legacy
import numpy as np
import pytest
from flwr.clientapp.mod import adaptiveclipping_mod, fixedclipping_mod
from flwr.serverapp import strategy as flower
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.clients import CompressionMod
from fl_lowrank.strategies import Compressed, CompressedGrid
from fl_lowrank.strategies.inner.held import find_held_strategies
from fl_lowrank.tools.testing import LoopbackGrid
from tests.support import legacy_runs
from tests.support.holders import WAYS, hold
from tests.support.small_runs import (
    Overriding,
    OwnLoop,
    app_of,
    logged,
    partition_of,
    record_of,
    record_requests,
    seeded_noise,
    train,
)

START, *UPDATES = np.random.default_rng(0).normal(size=(5, 80, 60)).astype("f4")
SERVER_SIDE = "DifferentialPrivacyServerSideFixedClipping"
CLIENT_SIDE = "DifferentialPrivacyClientSideFixedClipping"
#: The arguments of each wrapper for three clients, and the mods that its clients need.
KINDS = {
    SERVER_SIDE: ((0.01, 0.5, 3), []),
    "DifferentialPrivacyServerSideAdaptiveClipping": ((0.01, 3), []),
    CLIENT_SIDE: ((0.01, 0.5, 3), [fixedclipping_mod]),
    "DifferentialPrivacyClientSideAdaptiveClipping": (
        (0.01, 3),
        [adaptiveclipping_mod],
    ),
}
DEPRECATED = {"DPFedAvgFixed": (3, 0.5, 0.01), "DPFedAvgAdaptive": (3, 0.5, 0.01)}


def create_private(kind=SERVER_SIDE):
    return getattr(flower, kind)(FedAvg(fraction_evaluate=0.0), *KINDS[kind][0])


def take_step(arrays, partition):
    return {"w": arrays["w"] + 0.01 * (partition + 1) * UPDATES[partition]}


def create_grid(mods=(), step=take_step, num_nodes=3):
    return LoopbackGrid(app_of(step, [CompressionMod(), *mods]), num_nodes)


def run(strategy, grid, num_rounds=2):
    with seeded_noise():
        result = train(
            strategy, grid=grid, arrays=record_of(w=START), num_rounds=num_rounds
        )
    return result.arrays["w"].numpy() if result.arrays else START


class ClippingClient(legacy_runs.Quadratic):
    def fit(self, parameters, config):
        trained, count, _ = super().fit(parameters, config)
        return trained, count, {"norm_bit": True, "dpfedavg_norm_bit": True}


def create_legacy_private(kind):
    """Return a wrapper that sorts its results, which Flower lists in any order."""
    arguments = DEPRECATED.get(kind) or KINDS[kind][0]
    private = getattr(legacy, kind)(legacy_runs.fedavg(), *arguments)
    aggregate = private.aggregate_fit
    private.aggregate_fit = lambda round_, results, failures: aggregate(
        round_, sorted(results, key=lambda pair: pair[0].cid), failures
    )
    return private


@cache
def observe(front_end, kind, way):
    """Return the model and the bytes of a run."""
    if front_end == "legacy":
        wrapper = Compressed(hold(create_legacy_private(kind), way), seed=0)
        clients = legacy_runs.wrapped(ClippingClient)
        with seeded_noise():
            (model, *_), _ = legacy_runs.train(wrapper, clients, 2)
    else:
        strategy, grid = hold(create_private(kind), way), create_grid(KINDS[kind][1])
        if front_end == "CompressedGrid":
            wrapper = grid = CompressedGrid(grid, strategy=strategy, seed=0)
        else:
            wrapper = strategy = Compressed(strategy, seed=0)
        model = run(strategy, grid)
    sizes = [(x["bytes_up"], x["bytes_down"]) for x in wrapper.ledger.rounds()]
    return model, sizes


def list_runs():
    """Try each wrapper in a plain attribute, and the first one in every way."""
    kinds = [(x, kind) for x in ("Compressed", "CompressedGrid") for kind in KINDS]
    kinds += [("legacy", x) for x in (*KINDS, *DEPRECATED) if hasattr(legacy, x)]
    for front_end, kind in kinds:
        name = kind.removeprefix("DifferentialPrivacy")
        for way in list(WAYS)[1:] if (front_end, kind) == kinds[0] else ["attribute"]:
            yield pytest.param(front_end, kind, way, id=f"{front_end}-{name}-{way}")


@pytest.mark.parametrize(("front_end", "kind", "way"), list(list_runs()))
def test_the_way_of_holding_changes_neither_model_nor_bytes(front_end, kind, way):
    model, sizes = observe(front_end, kind, way)
    expected_model, expected_sizes = observe(front_end, kind, "strategy")
    assert sizes == expected_sizes
    np.testing.assert_array_equal(model, expected_model)


@pytest.mark.parametrize("way", list(WAYS)[1:])
@pytest.mark.parametrize("create", [create_private, legacy_runs.fedavg])
def test_the_search_finds_a_strategy_in_every_way(create, way):
    held = create()
    assert held in find_held_strategies(hold(held, way)).values()


def test_the_search_runs_no_code_of_the_app_and_enters_no_compressed():
    class Suspicious(dict):
        items = values = __iter__ = __class__ = property(lambda _: 1 / 0)

    class Holder(Overriding):
        lazy = property(lambda _: 1 / 0)

    outer, private = Holder(), create_private()
    outer.parts = Suspicious({7: private})
    private.parent = outer
    outer.owner = Compressed(create_private())
    outer.others = [[FedAvg()], Mock(spec=FedAvg), FedAvg]
    assert find_held_strategies(outer) == {
        "parts[7]": private,
        "parts[7].strategy": private.strategy,
    }


@pytest.mark.parametrize(
    ("holder", "is_clipped"), [(FedAvg, False), (Overriding, True), (OwnLoop, True)]
)
def test_a_linear_strategy_uses_a_held_wrapper_only_in_its_own_start(
    holder, is_clipped
):
    strategy = holder()
    strategy.fallback = create_private(CLIENT_SIDE)
    assert Compressed(strategy)._run_settings.is_clipped == is_clipped


class Split(FedAvg):
    """Gives each of two DP wrappers the replies of two clients; averages the models."""

    def __init__(self, grid):
        super().__init__(fraction_evaluate=0.0)
        wrap = getattr(flower, SERVER_SIDE)
        self.parts = [wrap(FedAvg(), 0.0, 0.5, 2) for _ in range(2)]
        self.nodes = list(grid.get_node_ids())

    def configure_train(self, server_round, arrays, config, grid):
        for part in self.parts:
            part.current_arrays = arrays
        return super().configure_train(server_round, arrays, config, grid)

    def aggregate_train(self, server_round, replies):
        groups = [], []
        for reply in replies:
            groups[self.nodes.index(reply.metadata.src_node_id) % 2].append(reply)
        pairs = zip(self.parts, groups, strict=True)
        found = (part.aggregate_train(server_round, x)[0] for part, x in pairs)
        models = [arrays["w"].numpy() for arrays in found if arrays]
        return record_of(w=np.mean(models, axis=0)), None


def fail(arrays, partition):
    if partition == 0:
        raise RuntimeError("the client has failed")
    return take_step(arrays, partition)


def diverge(arrays, partition):
    return {"w": START * np.nan} if partition == 0 else take_step(arrays, partition)


def rename_record(message, context, call_next):
    reply = call_next(message, context)
    if partition_of(context) == 0:
        reply.content["other"] = reply.content.pop("arrays")
    return reply


FAULTS = {
    "failure": {"step": fail},
    "rejection": {"step": diverge},
    "other record": {"mods": [rename_record]},
}


@pytest.mark.parametrize("num_wrappers", [1, 2])
@pytest.mark.parametrize("fault", FAULTS)
def test_a_lost_reply_has_the_result_of_a_failure_in_plain_flower(fault, num_wrappers):
    def create(grid):
        return hold(create_private()) if num_wrappers == 1 else Split(grid)

    grid = LoopbackGrid(app_of(fail, []), 4)
    expected = run(create(grid), grid)
    assert np.array_equal(expected, START) == (num_wrappers == 1)
    grid = create_grid(**FAULTS[fault], num_nodes=4)
    found = run(Compressed(create(grid), "identity()"), grid)
    np.testing.assert_allclose(found, expected, atol=1e-5)


def test_the_noise_is_rescaled_to_the_replies_that_arrive():
    grid = create_grid(step=lambda arrays, _: {"w": arrays["w"] + 1e-3}, num_nodes=2)
    model = run(Compressed(hold(create_private()), "identity()"), grid, num_rounds=1)
    assert np.std(model - START) == pytest.approx(0.01 * 0.5 / 2, rel=0.05)


@pytest.mark.parametrize("fault", ["failure", "rejection"])
def test_only_flowers_own_wrapper_sees_no_errors(fault):
    seen = []

    class Watching(getattr(flower, SERVER_SIDE)):
        def aggregate_train(self, server_round, replies):
            seen.extend(reply.has_error() for reply in replies)
            return super().aggregate_train(server_round, replies)

    def train_once(kind):
        private = kind(FedAvg(fraction_evaluate=0.0), 1.0, 0.5, 3)
        return run(Compressed(private), create_grid(**FAULTS[fault]), num_rounds=1)

    noise = np.std(train_once(getattr(flower, SERVER_SIDE)) - START)
    assert noise == pytest.approx(0.5 / 2, rel=0.05)
    np.testing.assert_array_equal(train_once(Watching), START)
    assert sorted(seen) == [False, False, True]


@pytest.mark.parametrize(
    ("kind", "settings", "words"),
    [
        pytest.param(
            CLIENT_SIDE,
            {"feedback": "ef21", "memory": "per-node"},
            'but feedback="ef21',
            id="ef21",
        ),
        pytest.param(SERVER_SIDE, {"linear": True}, "omit linear=", id="linear"),
        pytest.param(SERVER_SIDE, {"moments": True}, "omit moments=", id="moments"),
    ],
)
def test_an_unsafe_setting_warns_instead_of_raising(kind, settings, words):
    strategy = Compressed(hold(create_private(kind)), **settings)
    with logged() as lines:
        assert not np.array_equal(run(strategy, create_grid()), START)
    (warning,) = (x for x in lines if "the privacy guarantee does not hold" in x)
    assert words in warning


def test_an_accountant_with_a_checkpoint_warns(tmp_path):
    fallback = Overriding()
    fallback.accountant = object()
    strategy = Overriding(fraction_evaluate=0.0)
    strategy.fallback = fallback
    with logged() as lines:
        train(Compressed(strategy, checkpoint=tmp_path / "run"), num_rounds=1)
    assert sum("a resume forgets the budget" in x for x in lines) == 1


def test_a_call_without_a_run_warns_of_the_lost_guarantee():
    with logged() as lines:
        assert Compressed(hold(create_private())).aggregate_evaluate(1, []) is None
    assert "cannot support differential privacy" in lines[-1]


def test_a_checkpoint_that_overlooked_the_clipping_resumes_safely(tmp_path):
    """The first run has the checkpoint of a release that saw no held wrapper."""
    path, grid = tmp_path / "run", create_grid([fixedclipping_mod])
    hiding = hold(create_private(CLIENT_SIDE))
    del hiding.inner
    earlier = Compressed(hiding, checkpoint=path)
    before = run(earlier, grid)

    requests = record_requests(grid)
    resumed = Compressed(hold(create_private(CLIENT_SIDE)), resume=path)
    after = run(resumed, grid, num_rounds=3)
    assert {x.limits_norm for x in requests} == {True}
    assert resumed.ledger.round(3)["dropped"] == 0
    assert 0.1 < np.linalg.norm(after - before) < 0.5


def describe_requests(requests):
    """Return a round's requests without what only identifies a run or a message."""
    identifiers = "run_id", "generation", "request_id", "applied", "seed", "deadline"
    return {replace(request, **dict.fromkeys(identifiers)) for request in requests}


@pytest.mark.parametrize("was_overlooked", [False, True])
@pytest.mark.parametrize("kind", [SERVER_SIDE, CLIENT_SIDE], ids=["server", "client"])
def test_a_resumed_run_reveals_no_more_than_an_uninterrupted_one(
    kind, was_overlooked, tmp_path
):
    def observe_last_round(strategy, grid, num_rounds):
        requests = record_requests(grid)
        run(strategy, grid, num_rounds)
        return describe_requests(requests[-3:])

    whole = Compressed(hold(create_private(kind)), seed=0)
    expected = observe_last_round(whole, create_grid(KINDS[kind][1]), 3)

    path, grid = tmp_path / "run", create_grid(KINDS[kind][1])
    holder = hold(create_private(kind))
    if was_overlooked:
        del holder.inner
    earlier = Compressed(holder, checkpoint=path, seed=0)
    run(earlier, grid, 2)

    resumed = Compressed(hold(create_private(kind)), resume=path, seed=0)
    assert observe_last_round(resumed, grid, 3) == expected
