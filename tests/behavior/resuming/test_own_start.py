"""A strategy with its own ``start`` resumes as if it had not been stopped.

The oracle is an uninterrupted run with plain Flower.
"""

import copy
import logging
import pickle
import re
from contextlib import suppress
from functools import cache

import numpy as np
import pytest
from flwr.app import ConfigRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.clients import CompressionMod
from fl_lowrank.strategies import Compressed, CompressedGrid
from fl_lowrank.tools.testing import LoopbackGrid
from tests.support.small_runs import logged, record_of

NUM_ROUNDS = 3
LOSSLESS = {"uplink": "identity()", "downlink": None}
INITIAL, TEACHER = record_of(w=np.zeros(4)), record_of(w=np.full(4, 8.0))
#: Where a round can be stopped; the last two are after its aggregation.
PLACES = "configure", "train", "aggregate", "evaluate", "end"


class Stop(BaseException):
    """Ends the server, as a signal would."""


def build_grid(*, compresses=True):
    app = ClientApp(mods=[CompressionMod()] if compresses else [])

    @app.train()
    def train(message, context):
        config = message.content["config"]
        w = message.content[config["key"]]["w"].numpy()
        goal = np.arange(4.0) + int(context.node_config["partition-id"])
        arrays = record_of(w=w + config["lr"] * (goal - w))
        metrics = MetricRecord({"num-examples": 1})
        content = RecordDict({config["key"]: arrays, "metrics": metrics})
        return Message(content, reply_to=message)

    @app.evaluate()
    def evaluate(message, context):
        metrics = MetricRecord({"num-examples": 1, "loss": 0.0})
        return Message(RecordDict({"metrics": metrics}), reply_to=message)

    return LoopbackGrid(app, 2, raise_errors=True)


class Distilling(FedAvg):
    """Has state that ``start`` resets, and that both steps of a round change."""

    def __init__(self, key="arrays", *, sends_teacher=False, evaluation="shared"):
        super().__init__(arrayrecord_key=key)
        self.sends_teacher, self.evaluation = sends_teacher, evaluation
        self.rate = 0.8
        self.sent = np.zeros(4)

    def reach(self, place):
        """Stop the run here, if a test has replaced this method."""

    def start(self, grid, teacher, initial_arrays, num_rounds):
        self.num_rounds = num_rounds
        self.norms = []
        self.teacher_mean = float(teacher["w"].numpy().mean())
        return super().start(
            grid, initial_arrays, num_rounds, evaluate_fn=lambda *_: self.reach("end")
        )

    def build_messages(self, kind, models, grid):
        config = ConfigRecord({"lr": self.rate, "key": self.arrayrecord_key})
        others = {"teacher": TEACHER} if self.sends_teacher else {}
        contents = [
            {**others, self.arrayrecord_key: x, "config": config} for x in models
        ]
        pairs = zip(contents, grid.get_node_ids(), strict=True)
        return [Message(RecordDict(content), node, kind) for content, node in pairs]

    def configure_train(self, server_round, arrays, config, grid):
        self.rate /= 2
        self.sent += arrays["w"].numpy()
        self.reach("configure")
        return self.build_messages("train", [arrays, arrays], grid)

    def aggregate_train(self, server_round, replies):
        self.reach("train")
        arrays, metrics = super().aggregate_train(server_round, replies)
        self.norms.append(float(np.linalg.norm(arrays["w"].numpy())))
        self.reach("aggregate")
        return arrays, metrics

    def configure_evaluate(self, server_round, arrays, config, grid):
        if self.evaluation == "none":
            return []
        second = arrays if self.evaluation == "shared" else TEACHER
        return self.build_messages("evaluate", [arrays, second], grid)

    def aggregate_evaluate(self, server_round, replies):
        self.reach("evaluate")


class WithOtherNames(Distilling):
    """Its model is the first record, and it passes all arguments by keyword."""

    def start(self, connection, model, teacher, num_rounds):
        return super().start(connection, teacher, model, num_rounds)


STRATEGIES = {
    "one record": lambda: Distilling(evaluation="none"),
    "two records": lambda: Distilling(sends_teacher=True),
    "another key": lambda: WithOtherNames("model", sends_teacher=True),
    "personalized evaluation": lambda: Distilling(evaluation="personalized"),
}


def start(strategy, grid, num_rounds):
    if isinstance(getattr(strategy, "inner", strategy), WithOtherNames):
        return strategy.start(
            teacher=TEACHER, num_rounds=num_rounds, model=INITIAL, connection=grid
        )
    return strategy.start(grid, TEACHER, INITIAL, num_rounds)


def describe(strategy, result):
    """Return the model and the strategy's state, as a list of numbers."""
    model = result.arrays["w"].numpy()
    return [
        *model,
        strategy.rate,
        *strategy.sent,
        *strategy.norms,
        strategy.teacher_mean,
    ]


@cache
def run_plain(name):
    strategy = STRATEGIES[name]()
    return describe(strategy, start(strategy, build_grid(compresses=False), NUM_ROUNDS))


def stop_at(strategy, place, round_):
    def reach(reached):
        is_aggregated = place in ("aggregate", "evaluate", "end")
        if reached == place and len(strategy.norms) + (not is_aggregated) == round_:
            raise Stop

    strategy.reach = reach
    return strategy


def wrap(strategy, path):
    resume = path if path.exists() else None
    return Compressed(strategy, checkpoint=path, resume=resume, **LOSSLESS)


@pytest.fixture
def read_done_rounds(caplog, flowers_log):
    """Return a function that learns from a resume's log how many rounds are done."""

    def read(name, path):
        caplog.clear()
        with caplog.at_level(logging.INFO, flowers_log.name):
            start(wrap(STRATEGIES[name](), path), build_grid(), 0)
        found = re.findall(r"rounds done: (\d+)\. .* remaining rounds", caplog.text)
        assert len(found) <= 1
        return int(found[0]) if found else 0

    return read


@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize(
    ("name", "round_"),
    [*((name, 2) for name in STRATEGIES), ("two records", 1), ("two records", 3)],
)
def test_a_stopped_run_ends_like_plain_flower(
    name, place, round_, tmp_path, read_done_rounds
):
    path, grid = tmp_path / "run.ckpt", build_grid()
    with pytest.raises(Stop):
        start(wrap(stop_at(STRATEGIES[name](), place, round_), path), grid, NUM_ROUNDS)
    done = read_done_rounds(name, path)
    assert round_ - 2 <= done <= round_
    strategy = STRATEGIES[name]()
    with logged() as warnings:
        result = start(wrap(strategy, path), grid, NUM_ROUNDS - done)
    assert describe(strategy, result) == pytest.approx(run_plain(name), rel=1e-12)
    assert strategy.num_rounds == NUM_ROUNDS - done
    assert not warnings


@pytest.mark.parametrize("name", ["one record", "two records"])
def test_a_run_can_be_resumed_in_and_after_every_round(name, tmp_path):
    path, grid = tmp_path / "run.ckpt", build_grid()
    for round_ in range(1, NUM_ROUNDS + 1):
        with pytest.raises(Stop):
            start(wrap(stop_at(STRATEGIES[name](), "train", round_), path), grid, 1)
        strategy = STRATEGIES[name]()
        result = start(wrap(strategy, path), grid, 1)
    assert describe(strategy, result) == pytest.approx(run_plain(name), rel=1e-12)


def test_a_wrapped_grid_repeats_a_round_with_the_state_before_it(tmp_path):
    path, grid = tmp_path / "run.ckpt", build_grid()
    for resume in None, path:
        strategy = Distilling("model", sends_teacher=True)
        strategy.norms, strategy.teacher_mean = [], 8.0
        compressed = CompressedGrid(
            grid, strategy=strategy, checkpoint=path, resume=resume, **LOSSLESS
        )
        if resume is None:
            stop_at(strategy, "train", NUM_ROUNDS)
        model = compressed.last_model or INITIAL
        with suppress(Stop):
            remaining = NUM_ROUNDS - len(strategy.norms)
            result = FedAvg.start(strategy, compressed, model, remaining)
    expected = run_plain("two records")
    assert describe(strategy, result) == pytest.approx(expected, rel=1e-12)


class SendsItself(FedAvg):
    """Never calls ``configure_train``, and has no model among its arguments."""

    def start(self, grid, num_rounds):
        self.num_rounds, self.count = num_rounds, 0
        config = ConfigRecord({"lr": 0.5, "key": "arrays"})
        content = RecordDict({"arrays": INITIAL, "config": config})
        for _ in range(num_rounds):
            nodes = grid.get_node_ids()
            grid.send_and_receive([Message(content, x, "train") for x in nodes])
            self.count += 1


def test_a_strategy_is_restored_at_its_first_message_at_the_latest(tmp_path):
    path, grid, strategy = tmp_path / "run.ckpt", build_grid(), SendsItself()
    wrap(SendsItself(), path).start(grid, 3)  # the checkpoint precedes the last round
    with logged() as warnings:
        wrap(strategy, path).start(grid, 1)
    assert (strategy.count, strategy.num_rounds) == (3, 1)
    (warning,) = warnings
    assert "expected the model among the arguments of SendsItself.start()" in warning


class Personalizing(Distilling):
    """Sends one client another model, from some round on."""

    first_personalized_round = 1

    def configure_train(self, server_round, arrays, config, grid):
        is_shared = server_round < self.first_personalized_round
        models = [arrays, arrays if is_shared else TEACHER]
        return self.build_messages("train", models, grid)


@pytest.mark.parametrize(("first", "used"), [(1, "the initial"), (2, "an older")])
def test_a_resume_warns_if_the_messages_shared_no_model(first, used, tmp_path):
    path, grid = tmp_path / "run.ckpt", build_grid()
    strategy = stop_at(Personalizing(evaluation="none"), "train", NUM_ROUNDS)
    strategy.first_personalized_round = first
    with pytest.raises(Stop):
        start(wrap(strategy, path), grid, NUM_ROUNDS)
    with logged() as warnings:
        start(wrap(Personalizing(evaluation="none"), path), grid, 1)
    (warning,) = warnings
    assert f"from the trained model, and starts from {used} model" in warning


def test_a_record_that_is_passed_twice_is_replaced_only_as_the_model(tmp_path):
    path, grid, strategy = tmp_path / "run.ckpt", build_grid(), Distilling()
    wrap(Distilling(), path).start(grid, TEACHER, TEACHER, 1)
    wrap(strategy, path).start(grid, TEACHER, TEACHER, 1)
    assert strategy.teacher_mean == 8.0
    assert strategy.sent.max() < 16.0


class Proxy:
    def __init__(self, grid):
        self.grid = grid

    def __getattr__(self, name):
        return getattr(self.grid, name)


class NoTracker:
    def __getattr__(self, name):
        return lambda *args, **kwargs: None


class Sender:
    def push_messages(self, messages):
        """Send text to a chat, as no grid would."""


class Tracked(FedAvg):
    def start(self, before, grid, after):
        return before, grid, after


class TrackedWithOtherNames(FedAvg):
    def start(self, before, connection, after):
        return before, connection, after


@pytest.mark.parametrize(
    ("kind", "other", "is_proxy"),
    [
        (Tracked, NoTracker, False),
        (Tracked, NoTracker, True),
        (TrackedWithOtherNames, NoTracker, False),
        (TrackedWithOtherNames, Sender, True),
    ],
)
def test_only_the_grid_is_compressed(kind, other, is_proxy):
    grid = Proxy(build_grid()) if is_proxy else build_grid()
    tracker, last = other(), NoTracker()
    before, found, after = Compressed(kind()).start(tracker, grid, last)
    assert isinstance(found, CompressedGrid)
    assert before is tracker
    assert after is last


def test_every_real_grid_is_compressed_once():
    grid, other = build_grid(), build_grid()
    first, second, third = Compressed(Tracked()).start(other, grid, grid)
    assert isinstance(first, CompressedGrid)
    assert second is third is not first


class Copying(FedAvg):
    def start(self, grid):
        return copy.deepcopy(self), pickle.loads(pickle.dumps(self))


def test_a_second_grid_leaves_the_checkpoint_alone(tmp_path):
    class Validating(FedAvg):
        def start(self, grid, other_grid, initial_arrays, num_rounds):
            config = ConfigRecord({"key": "arrays", "lr": 0.5})
            result = super().start(
                grid, initial_arrays, num_rounds, train_config=config
            )
            other_grid.send_and_receive(
                self.configure_evaluate(1, TEACHER, ConfigRecord(), other_grid)
            )
            self.trained = result.arrays["w"].numpy()
            raise Stop

    path, strategy = tmp_path / "run", Validating()
    with pytest.raises(Stop):
        Compressed(strategy, checkpoint=path, **LOSSLESS).start(
            build_grid(), build_grid(), INITIAL, 2
        )
    resumed = CompressedGrid(
        build_grid(), strategy=Validating(), resume=path, **LOSSLESS
    )
    assert resumed.last_model["w"].numpy() == pytest.approx(strategy.trained)


def test_no_hook_stays_on_the_strategy_or_on_its_copies(tmp_path):
    strategy, path = Copying(), tmp_path / "run.ckpt"
    for copied in wrap(strategy, path).start(build_grid()):
        assert copied.configure_train.__self__ is copied
    assert "configure_train" not in vars(strategy)

    own = strategy.configure_train = lambda *arguments: []
    grid = CompressedGrid(build_grid(), strategy=strategy, checkpoint=path)
    del grid
    assert strategy.configure_train is own
