"""No array's decoded update is longer than the client's own, so that clipping holds."""

import numpy as np
import pytest
from flwr.clientapp.mod import fixedclipping_mod
from flwr.serverapp.strategy import DifferentialPrivacyClientSideFixedClipping, FedAvg

from fl_lowrank.clients import CompressionMod
from fl_lowrank.clients.update_scale import find_scale, sum_powers
from fl_lowrank.defaults import PRESETS
from fl_lowrank.strategies import Compressed
from tests.support.list_apps import APIS, ListApp
from tests.support.small_runs import Overriding, app_of, logged, record_of, train

SHAPE = 60, 50
KINDS = (
    "dense",
    "low-rank",
    "few rows",
    "pruned",
    "clamped",
    "variances",
    "float16",
    "float64",
    "bias",
)


def draw(*key: int, shape: tuple[int, ...] = SHAPE) -> np.ndarray:
    return np.random.default_rng(key).standard_normal(shape, np.float32)


def draw_array(kind: str, seed: int) -> np.ndarray:
    x = draw(seed, KINDS.index(kind))
    special = {
        "pruned": x * (x > 0.0),
        "clamped": x.clip(-1.0, 1.0),
        "variances": x**2,
        "float16": x.astype(np.float16),
        "float64": x.astype(np.float64),
        "bias": x[0],
    }
    return special.get(kind, x)


def take_step(kind: str, x: np.ndarray, *key: int) -> np.ndarray:
    """Train an array by a step whose length varies a hundredfold between rounds."""
    rng = np.random.default_rng([*key, KINDS.index(kind)])
    step = draw(99, *key[:-1], shape=x.shape) + rng.standard_normal(x.shape)
    if kind == "low-rank":
        step = 0.1 * step + np.outer(step[:, 0], step[0])
    elif kind == "few rows":
        step[rng.random(len(x)) < 0.8] = 0.0
    step *= 10.0 ** rng.uniform(-3.0, -1.0)
    special = {
        "pruned": (x + step) * (x != 0.0),
        "clamped": (x + step).clip(-1.0, 1.0),
        "variances": x * np.exp(step),
    }
    return special.get(kind, x + step).astype(x.dtype)


def measure(after: np.ndarray, before: np.ndarray) -> float:
    return float(np.linalg.norm(after.astype(np.float64) - before))


def measure_both(after: np.ndarray, before: np.ndarray | float) -> np.ndarray:
    """Return the L1 and the L2 norm of an update."""
    update = np.ravel(after.astype(np.float64) - before)
    return np.array([np.linalg.norm(update, order) for order in (1, 2)])


def compute_limits(after: np.ndarray, before: np.ndarray) -> np.ndarray:
    """Return the norms of an update, plus what rounding to its dtype can add."""
    rounding = measure_both(np.spacing(after), 0.0) / 2
    return 1.00001 * measure_both(after, before) + rounding


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("api", APIS)
@pytest.mark.parametrize("preset", PRESETS)
def test_no_reply_is_longer_than_the_clients_update(preset, api, seed):
    limits, excesses = {}, dict.fromkeys(KINDS, 0.0)

    def fit(model, client, round_):
        pairs = list(zip(KINDS, model[:-1], strict=True))
        after = [take_step(kind, x, seed, client, round_) for kind, x in pairs]
        limits[client] = [*map(compute_limits, after, model, strict=False)]
        return [*after, np.array([client])]

    def aggregate(model, replies, _):
        for *arrays, (client,) in replies:
            for i, kind in enumerate(KINDS):
                excess = measure_both(arrays[i], model[i]) / limits[client][i]
                excesses[kind] = max(excesses[kind], *excess)
        means = [np.mean(arrays, 0) for arrays in zip(*replies, strict=True)]
        return [*means[:-1], model[-1]]

    initial = [*(draw_array(kind, seed) for kind in KINDS), np.array([-1])]
    app = ListApp(initial, fit, aggregate, num_clients=2)
    outcome = app.run(api, {"preset": preset, "clipped": True})
    assert {kind: x for kind, x in excesses.items() if x > 1.0} == {}
    assert outcome.compute_last_ratio("up") > 1.5


@pytest.mark.parametrize("preset", ["default", "compact"])
def test_mean_of_one_client_is_no_longer_than_its_update(preset):
    """The server adds up such updates without decoding them."""
    limits, models = [], []

    def fit(arrays, _):
        after = {k: take_step(k, x, 0, len(limits)) for k, x in arrays.items()}
        limits.append({k: compute_limits(after[k], x) for k, x in arrays.items()})
        return after

    strategy = FedAvg(1.0, 0.0, min_train_nodes=1, min_available_nodes=1)
    train(
        Compressed(strategy, preset=preset, seed=0, clipped=True),
        app_of(fit),
        num_rounds=6,
        num_nodes=1,
        arrays=record_of(**{kind: draw_array(kind, 0) for kind in KINDS}),
        evaluate_fn=lambda _, x: models.append({k: x[k].numpy() for k in x}),
    )
    assert len(limits) == 6
    for limit, before, after in zip(limits, models, models[1:], strict=False):
        for kind in KINDS:
            assert all(measure_both(after[kind], before[kind]) <= limit[kind]), kind


@pytest.mark.parametrize(
    ("excess", "expected"),
    [(0.0, 1.0), (2.2e-5, 0.99997), (4.5e-4, 0.9995), (0.0025, 0.997), (1e4, 0.0)],
)
def test_a_slight_excess_costs_only_a_slight_cut(excess, expected):
    """SCAFFOLD stopped 0.15% short of its optimum when every cut was 0.1% or more."""
    own = draw(0).astype(np.float64)
    assert find_scale(sum_powers(own), (1.0 + excess) * own) == expected


def test_what_is_cut_off_arrives_later():
    """An update of nearly zero cannot carry the residual, which has to wait."""
    steps = [0.1 * draw(1), 1e-5 * draw(2), 0.1 * draw(3)]

    errors = []

    def fit(model, _, round_):
        return [model[0] + steps[round_ - 1]]

    def aggregate(_, replies, round_):
        errors.append(replies[0][0] - draw(0) - sum(steps[:round_]))
        return replies[0]

    ListApp([draw(0)], fit, aggregate, len(steps), 2).run("message", {"clipped": True})
    first, second, third = errors
    assert measure(second, first) < 2 * measure(steps[1], 0.0) < measure(first, 0.0)
    assert abs(np.vdot(third, first)) < 0.5 * np.vdot(first, first)


@pytest.mark.parametrize("api", APIS)
@pytest.mark.parametrize("size", [0.0, 1.0])
def test_residual_of_a_diverged_model_does_not_outlive_it(api, size):
    """The server replaces the model after round 2, by zeros or by ordinary weights."""

    def fit(model, *_):
        return [model[0] + 0.1 * (draw(1) - model[0])]

    def aggregate(_, replies, round_):
        return [size * draw(2)] if round_ == 2 else replies[0]

    plain, found = ListApp([1e7 * draw(0)], fit, aggregate).compare(api)
    assert measure(found.model[0], plain.model[0]) < 0.1 * measure(plain.model[0], 0.0)


class Watching(Overriding):
    """Records the length of each update."""

    def __init__(self) -> None:
        super().__init__(fraction_evaluate=0.0)
        self.norms = []

    def configure_train(self, server_round, arrays, config, grid):
        self.sent = arrays["w"].numpy()
        return super().configure_train(server_round, arrays, config, grid)

    def aggregate_train(self, server_round, replies):
        arrays = (reply.content["arrays"]["w"].numpy() for reply in replies)
        self.norms += [measure(x, self.sent) for x in arrays]
        return super().aggregate_train(server_round, replies)


def train_with_unit_steps(strategy, mods=()):
    """Return the warnings about clipping of a run whose updates have the norm 1."""

    def fit(arrays, client):
        step = draw(client) + draw(client, int(abs(arrays["w"]).sum() * 1e3))
        return {"w": arrays["w"] + step / np.linalg.norm(step)}

    app = app_of(fit, [CompressionMod(), *mods])
    with logged() as lines:
        train(strategy, app, num_rounds=5, arrays=record_of(w=draw(9)))
    return [line for line in lines if "clipped" in line]


@pytest.mark.parametrize("uplink", ["auto", "natural()", "topk(fraction=0.1)"])
def test_flowers_clipping_holds_with_any_uplink(uplink):
    inner = Watching()
    private = DifferentialPrivacyClientSideFixedClipping(inner, 0.001, 0.5, 4)
    strategy = Compressed(private, uplink, seed=0)
    assert not train_with_unit_steps(strategy, [fixedclipping_mod])
    assert 0.45 < max(inner.norms) < 0.5001


@pytest.mark.parametrize("clipped", [None, True])
def test_a_written_uplink_keeps_the_bound_only_on_request(clipped):
    inner = Watching()
    assert not train_with_unit_steps(
        Compressed(inner, "natural()", seed=0, clipped=clipped)
    )
    assert (max(inner.norms) < 1.0001) == bool(clipped)
