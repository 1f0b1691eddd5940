"""Arrays of any dtype and magnitude give plain Flower's results on all front ends."""

from dataclasses import dataclass, field

import flwr.server.strategy as legacy_strategies
import numpy as np
import pytest
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.client import NumPyClient
from flwr.clientapp import ClientApp
from flwr.serverapp import strategy as strategies

from fl_lowrank.clients import CompressedClient, CompressionMod, ConsensusMod
from fl_lowrank.strategies import Compressed, CompressedGrid, FedBuff
from fl_lowrank.tools.testing import LoopbackGrid
from fl_lowrank.wire.framing import ARRAY_DTYPES
from tests.support import legacy_runs
from tests.support.decentralised_runs import STRATEGIES
from tests.support.random_arrays import noise
from tests.support.small_runs import app_of, partition_of, record_of

FRONT_ENDS = "Compressed", "legacy", "CompressedGrid"
NUM_SITES = 3
W = noise(0, (100, 100))
INTEGERS = [name for name in ARRAY_DTYPES if "int" in name]


@dataclass
class Outcome:
    """The last model, the last one that a site has received, and each round's bytes."""

    final: list = field(default_factory=list)
    received: list = field(default_factory=list)
    rounds: list = field(default_factory=list)


def run(
    front_end,
    initial,
    train,
    settings,
    *,
    strategy="FedAvg",
    num_rounds=3,
    memory="auto",
):
    """Run ``train(model, site, round)``; with ``settings=None``, on plain Flower."""
    outcome, is_plain = Outcome(), settings is None

    def answer(model, site, round_):
        outcome.received = [x.copy() for x in model]
        return [np.asarray(x) for x in train(model, site, round_)], 7 + 3 * site

    class Site(NumPyClient):
        def __init__(self, site):
            self.site = site

        def fit(self, parameters, config):
            return *answer(parameters, self.site, config["round"]), {}

    app = ClientApp(mods=[] if is_plain else [CompressionMod(memory=memory)])

    @app.train()
    def reply(message, context):
        model = message.content["arrays"].to_numpy_ndarrays()
        round_ = message.content["config"]["server-round"]
        model, examples = answer(model, partition_of(context), round_)
        metrics = MetricRecord({"num-examples": examples})
        content = RecordDict({"arrays": ArrayRecord(model), "metrics": metrics})
        return Message(content, reply_to=message)

    if front_end == "legacy":
        options = legacy_runs.options(
            NUM_SITES,
            initial_parameters=legacy_runs.ndarrays_to_parameters(initial),
            fraction_evaluate=0.0,
            on_fit_config_fn=lambda round_: {"round": round_},
            inplace=False,  # or the mean would have the dtype of an arbitrary reply
        )
        wrapper = getattr(legacy_strategies, strategy)(**options)
        sites = [Site(i).to_client() for i in range(NUM_SITES)]
        if not is_plain:
            wrapper = Compressed(wrapper, **settings)
            sites = [
                CompressedClient(c, name=i, memory=memory) for i, c in enumerate(sites)
            ]
        proxies = legacy_runs.proxies_of(sites)
        outcome.final, _ = legacy_runs.train(wrapper, proxies, num_rounds)
    else:
        wrapper = server = getattr(strategies, strategy)(fraction_evaluate=0.0)
        grid = LoopbackGrid(app, NUM_SITES)
        if not is_plain and front_end == "CompressedGrid":
            wrapper = grid = CompressedGrid(grid, strategy=server, **settings)
        elif not is_plain:
            wrapper = server = Compressed(server, **settings)
        result = server.start(grid, ArrayRecord(initial), num_rounds)
        outcome.final = result.arrays.to_numpy_ndarrays()
    outcome.rounds = [] if is_plain else wrapper.ledger.rounds()
    return outcome


def compare(front_end, initial, train, settings=(), **options):
    """Return the outcomes of plain Flower and of a run that has dropped no reply."""
    plain = run(front_end, initial, train, None, **options)
    ours = run(front_end, initial, train, dict(settings), **options)
    assert not any(row["dropped"] for row in ours.rounds)
    return plain, ours


def step(w, site, round_):
    return w + noise(10 * round_ + site, w.shape, 0.02)


def compute_ratio(outcome, direction):
    last = [row for row in outcome.rounds if row["bytes_up"]][-1]
    return last[f"bytes_{direction}_dense"] / last[f"bytes_{direction}"]


def check_last_arrays(plain, ours, rtol=1e-12):
    """Compare all arrays but the first, on the server and on a site."""
    for found, expected in (ours.final, plain.final), (ours.received, plain.received):
        for x, y in zip(found[1:], expected[1:], strict=True):
            np.testing.assert_allclose(x, y, rtol=rtol, strict=True)


@pytest.mark.parametrize("front_end", FRONT_ENDS)
@pytest.mark.parametrize("role", ["unchanged", "changed", "new"])
def test_every_dtype_is_averaged(front_end, role):
    others = "complex64", "complex128", "longdouble", "clongdouble", ">f4", ">u4", ">c8"
    arrays = [np.array([7, 0, 42], dtype) for dtype in (*ARRAY_DTYPES, *others)]

    def train(model, site, round_):
        own = [np.roll(x, site + round_) for x in arrays]
        rest = model[1:] if role == "unchanged" else own
        return [step(model[0], site, round_), *rest]

    plain, ours = compare(front_end, [W] if role == "new" else [W, *arrays], train)
    for x, y in zip(ours.final[1:], plain.final[1:], strict=True):
        np.testing.assert_allclose(x, y, rtol=2e-3 if y.itemsize == 2 else 1e-6)
    assert compute_ratio(ours, "up") > 3
    assert compute_ratio(ours, "down") > 3


@pytest.mark.parametrize("strategy", ["FedAvg", "FedMedian", "FedAdam"])
def test_unchanged_integers_keep_their_dtype_and_all_bits(strategy):
    keys = [np.array([np.iinfo(t).max, *range(100)], t) for t in INTEGERS]

    def train(model, site, round_):
        return [step(model[0], site, round_), *model[1:]]

    ours = run("Compressed", [W, *keys], train, {}, strategy=strategy)
    for x, y in zip([*ours.final[1:], *ours.received[1:]], 2 * keys, strict=True):
        np.testing.assert_array_equal(x, y, strict=True)


@pytest.mark.parametrize("front_end", FRONT_ENDS)
@pytest.mark.parametrize("size", [400, 20_000])
@pytest.mark.parametrize("reply", ["own", "added", "mixed"])
def test_the_mean_of_integers_is_that_of_plain_flower(front_end, size, reply):
    def train(model, site, round_):
        counts = np.random.default_rng([site, round_]).poisson(30, size)
        if reply == "added" or (reply == "mixed" and site == 1):
            counts = model[1] + counts
        return [step(model[0], site, round_), counts]

    initial = [W, np.zeros(size, np.int64)]
    check_last_arrays(*compare(front_end, initial, train, num_rounds=4))


@pytest.mark.parametrize("front_end", FRONT_ENDS)
def test_a_counter_that_becomes_a_float_costs_no_download(front_end):
    def count_bytes(increment):
        def train(model, site, round_):
            counter = np.int64(model[-1]) + increment * (site + 1)
            return [step(model[0], site, round_), *model[1:-1], counter]

        initial = [W, np.zeros(8, "f"), np.ones(8, "f"), np.array(0)]
        ours = run(front_end, initial, train, {}, num_rounds=4)
        return [row["bytes_down"] for row in ours.rounds]

    np.testing.assert_allclose(count_bytes(1), count_bytes(0), rtol=0.15)


@pytest.mark.parametrize("front_end", FRONT_ENDS)
@pytest.mark.parametrize("dtypes", ["fff", "ddd", "eff"])
@pytest.mark.parametrize("num_rounds", [1, 4])
def test_a_float16_model_keeps_small_steps_of_wider_replies(
    front_end, dtypes, num_rounds
):
    initial = [W.astype("e"), noise(1, (10,)).astype("e")]

    def train(model, site, round_):
        if dtypes[site] == "e":
            return [x.astype("e") for x in model]
        return [x.astype(dtypes[site]) + 1e-5 * np.sign(x) for x in model]

    plain, ours = compare(front_end, initial, train, num_rounds=num_rounds)
    for x, y, old in zip(ours.final, plain.final, initial, strict=True):
        if "e" in dtypes:  # Flower's mean may have the dtype of any reply
            np.testing.assert_allclose(x, y, rtol=1e-2, atol=1e-3)
        else:
            gain = np.mean((x - old) * np.sign(old)) / (1e-5 * num_rounds)
            assert gain == pytest.approx(1.0, abs=0.15)


@pytest.mark.parametrize("front_end", FRONT_ENDS)
@pytest.mark.parametrize("has_weights", [False, True])
@pytest.mark.parametrize(
    ("dtype", "scale"), [("f4", 1e36), ("f8", 1e21), ("f8", 1e305), ("i8", 2e18)]
)
def test_a_lossless_array_may_hold_any_finite_value(
    front_end, has_weights, dtype, scale
):
    def train(model, site, round_):
        values = np.random.default_rng([site, round_]).uniform(1, 2, 5)
        # Only one site has huge values, so they are not the majority's.
        sums = (values * (scale if site == 2 else 1.0)).astype(dtype)
        return [step(model[0], site, round_), sums]

    initial = [W if has_weights else W[0, :2].astype("f8"), np.zeros(5, dtype)]
    with np.errstate(over="ignore"):
        check_last_arrays(*compare(front_end, initial, train), rtol=1e-6)


@pytest.mark.parametrize("front_end", FRONT_ENDS)
@pytest.mark.parametrize(("dtype", "scale"), [("f4", 1e30), ("f8", 1e20)])
def test_large_arrays_of_huge_sums_are_averaged(front_end, dtype, scale):
    def train(model, site, round_):
        return [scale * noise(10 * round_ + site, W.shape).astype(dtype)]

    plain, ours = compare(front_end, [np.zeros(W.shape, dtype)], train)
    np.testing.assert_allclose(ours.final[0], plain.final[0], atol=1e-5 * scale)


@pytest.mark.parametrize("front_end", FRONT_ENDS)
def test_one_sites_exploded_weights_are_rejected_and_leave_no_residual(front_end):
    def train(model, site, round_):
        scale = 1e20 if (site, round_) == (0, 2) else 1.0
        return [scale * step(model[0], site, round_)]

    ours = run(front_end, [W], train, {}, num_rounds=4)
    assert [row["dropped"] for row in ours.rounds if row["round"]] == [0, 1, 0, 0]
    assert abs(ours.final[0] - W).max() < 1.0
    assert compute_ratio(ours, "up") > 3


@pytest.mark.parametrize("front_end", ["Compressed", "legacy"])
@pytest.mark.parametrize("passes_last_model", [False, True])
def test_a_run_whose_dtypes_have_widened_resumes_twice(
    front_end, passes_last_model, tmp_path
):
    def train(model, site, round_):
        counts = np.random.default_rng([site, round_]).poisson(30, 400)
        key = model[2].astype("u4")
        return [step(model[0].astype("f"), site, round_), model[1] + counts, key]

    initial = [W.astype("e"), np.zeros(400, np.int64), np.array([0, 64], "u4")]
    whole = run(front_end, initial, train, {"seed": 0}, num_rounds=4)
    settings = {"checkpoint": tmp_path / "run", "seed": 0}
    for num_rounds in 2, 3, 4:
        resumed = run(
            front_end,
            initial,
            train,
            settings,
            num_rounds=num_rounds,
            memory=str(tmp_path),
        )
        settings["resume"] = settings["checkpoint"]
        initial = resumed.final if passes_last_model else initial
    check_last_arrays(whole, resumed)
    assert resumed.final[0].dtype == np.float32
    assert compute_ratio(resumed, "down") > 0.8 * compute_ratio(whole, "down")


@pytest.mark.parametrize("name", ["FedBuff", *STRATEGIES])
def test_our_own_strategies_keep_unchanged_integers(name):
    most = 2**64 if name == "FedBuff" else 2**50  # peers refuse integers above 2^53
    keys = {t: np.array([min(np.iinfo(t).max, most), 7] * 50, t) for t in INTEGERS}

    def train(arrays, site):
        return arrays | {"w": step(arrays["w"], site, 1)}

    if name == "FedBuff":
        strategy, app = Compressed(FedBuff(2, 2, fraction_evaluate=0.0)), app_of(train)
    else:
        strategy, app = STRATEGIES[name](), app_of(train, [ConsensusMod()])
    final = strategy.start(LoopbackGrid(app, 4), record_of(w=W, **keys), 2).arrays
    assert not np.array_equal(final["w"].numpy(), W)
    for dtype, key in keys.items():
        np.testing.assert_array_equal(final[dtype].numpy(), key, strict=True)


def test_fedbuff_keeps_small_steps_of_a_float16_model():
    app = app_of(lambda arrays, _: {"w": arrays["w"].astype("f") + np.float32(1e-5)})
    strategy = Compressed(FedBuff(2, 2, fraction_evaluate=0.0))
    first = W.astype("e")
    final = strategy.start(LoopbackGrid(app, 2), record_of(w=first), 1).arrays
    assert np.mean(final["w"].numpy() - first) == pytest.approx(1e-5, rel=0.15)
