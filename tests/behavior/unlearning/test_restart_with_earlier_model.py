"""A restart leaves no trace of the abandoned rounds, and other runs lose nothing."""

import numpy as np
import pytest
from flwr.app import ConfigRecord, Message, RecordDict
from flwr.serverapp.strategy import FedAdam, FedAvgM

from fl_lowrank.clients import CompressionMod
from fl_lowrank.compat.checkpoints import upgrade_checkpoint
from fl_lowrank.downlink.target import Target
from fl_lowrank.feedback import named
from fl_lowrank.feedback_state.client import RESTARTED
from fl_lowrank.feedback_state.server import ServerFeedbackState
from fl_lowrank.flower.model import Model
from fl_lowrank.limits import UPLOAD_KEY
from fl_lowrank.strategies import Compressed, CompressedGrid, FedBuff
from fl_lowrank.strategies.messaging.restarts import RestartTracker
from fl_lowrank.tools.testing import Fault, LoopbackGrid, ScriptedFaults
from tests.support.federations import Federation, draw, take_step
from tests.support.small_runs import (
    Overriding,
    app_of,
    logged,
    record_of,
    record_requests,
)


def restarts(request):
    return request.applied == RESTARTED


def restart_in_round_4(how, secret=0.0, **options):
    """Return a run whose rounds 2 and 3 train on a secret, and are then abandoned."""

    def train(model, client, round_):
        step = draw(client, round_) + secret * draw(7) * (round_ in (2, 3))
        return model | {"w": model["w"] + 0.01 * step}

    def edit(model, round_, _):
        if round_ != 4:
            return model
        return run.models[1] if how == "checkpoint" else model | {"w": draw(8)}

    run = Federation({"w": draw(0), "frozen": draw(1)}, train, edit, **options)
    return run


@pytest.mark.parametrize("evaluates", [False, True])
@pytest.mark.parametrize("over_grid", [False, True])
@pytest.mark.parametrize("how", ["checkpoint", "new weights"])
def test_the_abandoned_rounds_leave_no_trace(how, over_grid, evaluates):
    options = {"fraction_evaluate": float(evaluates)}
    first, second = (
        restart_in_round_4(how, secret, options=options).run(4, over_grid=over_grid)
        for secret in (0.0, 5.0)
    )
    assert first.list_rounds(restarts) == second.list_rounds(restarts) == [4]
    assert not first.warnings
    sent = first.edit(first.models[3], 4, 0)["w"]
    for found in second.received[4, 0]["w"] - sent, second.models[4]["w"] - sent:
        assert abs(np.corrcoef(found.ravel(), draw(7).ravel())[0, 1]) < 0.05
    # The frozen array was not sent again, and so stays as precise as it was.
    assert np.array_equal(*(second.received[r, 0]["frozen"] for r in (3, 4)))


@pytest.mark.parametrize("stop", [3, 4, 5])
@pytest.mark.parametrize("how", ["checkpoint", "new weights"])
def test_a_client_that_is_sampled_later_restarts_too(how, stop, tmp_path):
    path = tmp_path / "run.ckpt"
    run = restart_in_round_4(how, sample=lambda r: (0,) if r in (4, 5) else (0, 1))
    run.run(stop, checkpoint=path).run(7, resume=path)
    assert [run.list_rounds(restarts, client) for client in (0, 1)] == [[4], [6]]


def test_a_stateful_method_keeps_its_state():
    assert (
        not restart_in_round_4("checkpoint")
        .run(4, feedback="ef21")
        .list_rounds(restarts)
    )


def refactor(model, *_):
    u, s, v = np.linalg.svd(model["b"] @ model["a"], full_matrices=False)
    signs = np.sign(draw(int(1e6 * s[0]), shape=(8,)))
    return {"b": u[:, :8] * s[:8] * signs, "a": v[:8] * signs[:, None]}


def take_turns(scale):
    """Clients 0 and 1 train in turns, each on its own model."""
    own = {0: {"w": draw(0)}, 1: {"w": draw(0) + scale * (draw(1) - draw(0))}}

    def edit(model, round_, client):
        if round_ > 1:
            own[1 - client] = model
        return own[client]

    return Federation(edit=edit, sample=lambda r: (1 - r % 2,), base=Overriding)


def send_data_in_turns(*, is_returned):
    """The server adds one of two batches, which is larger than the weights."""

    def train(model, client, round_):
        data = {"data": model["data"]} if is_returned else {}
        return take_step({"w": model["w"]}, client, round_) | data

    def edit(model, round_, _):
        return model | {"data": draw(9, round_ % 2, shape=(90, 64))}

    return Federation(train=train, edit=edit)


ORDINARY = {
    "momentum": lambda: Federation(base=FedAvgM, options={"server_momentum": 0.9}),
    "FedAdam": lambda: Federation(base=FedAdam, options={"eta": 10.0}),
    "noise": lambda: Federation(edit=lambda m, r, _: {"w": m["w"] + 3**r * draw(r)}),
    "zeros": lambda: Federation({"w": np.zeros((200, 200), np.float32)}),
    "sites load a file": lambda: Federation(
        train=lambda m, c, r: take_step({"w": draw(5)} if r == 1 else m, c, r)
    ),
    "unrelated models in turns": lambda: take_turns(1.0),
    "related models in turns": lambda: take_turns(0.1),
    "refactored": lambda: Federation(
        {"b": draw(0, shape=(400, 8)), "a": draw(1, shape=(8, 400))}, edit=refactor
    ),
    "data in turns": lambda: send_data_in_turns(is_returned=False),
    "data in turns, which return": lambda: send_data_in_turns(is_returned=True),
}


@pytest.mark.parametrize("name", ORDINARY)
def test_an_ordinary_run_keeps_its_residuals(name):
    run = ORDINARY[name]().run(6)
    assert not any(map(restarts, run.requests.values()))


def test_a_loop_that_sends_data_in_turns_keeps_its_residuals():
    run = send_data_in_turns(is_returned=False).run(5, over_grid=True)
    assert not any(map(restarts, run.requests.values()))


def discard_round_3(secret=0.0, **options):
    """Return a run whose round 3 trains on a secret, and whose round 4 ignores it."""

    def train(model, client, round_):
        step = draw(client, round_) + secret * draw(7) * (round_ == 3)
        return {"w": model["w"] + (1e-2 if round_ <= 3 else 1e-5) * step}

    def edit(model, round_, _):
        return run.models[2] if round_ == 4 else model

    run = Federation(train=train, edit=edit, **options)
    return run


@pytest.mark.parametrize("how", ["strategy", "grid", "resumed"])
def test_a_discarded_round_does_not_arrive_later(how, tmp_path):
    run, path = discard_round_3(5.0), None
    if how == "resumed":
        run.run(3, checkpoint=(path := tmp_path / "run.ckpt"))
    run.run(5, over_grid=how == "grid", resume=path)
    assert run.list_rounds(restarts) == [4]
    # Rounds 4 and 5 each add a mean of two steps of 1e-5.
    assert np.std(run.models[5]["w"] - run.models[2]["w"]) < 2e-5


def test_a_discarded_round_costs_only_its_own_clients_their_residuals():
    run = discard_round_3(sample=lambda r: {3: (0,), 4: (1,)}.get(r, (0, 1))).run(5)
    assert [run.list_rounds(restarts, client) for client in (0, 1)] == [[5], []]


@pytest.mark.parametrize("uplink", ["topk(fraction=0.1)", "w: topk(k=99); *: auto"])
def test_a_written_uplink_keeps_the_residual_of_a_discarded_round(uplink):
    assert not discard_round_3().run(4, uplink=uplink).list_rounds(restarts)


def test_a_limited_client_keeps_the_residual_of_a_discarded_round():
    run = discard_round_3(node_configs=[{}, {UPLOAD_KEY: 2000}]).run(4)
    assert [run.list_rounds(restarts, client) for client in (0, 1)] == [[4], []]


@pytest.mark.parametrize("fails", [False, True])
def test_a_round_without_updates_loses_no_residual(fails):
    def train(model, client, round_):
        if round_ == 3 and fails:
            raise ValueError("out of memory")
        return model if round_ == 3 else take_step(model, client, round_)

    def edit(model, round_, _):
        return run.models[2] if round_ == 4 else model

    run = Federation(train=train, edit=edit, base=Overriding)
    run.grid.raise_errors = False
    assert not run.run(4).list_rounds(restarts)


@pytest.mark.parametrize("names_rounds", [False, True])
def test_two_exchanges_within_a_round_lose_no_residual(names_rounds):
    nodes = LoopbackGrid(app_of(lambda model, c: take_step(model, c, 0)), 2)
    grid, requests = CompressedGrid(nodes), record_requests(nodes)
    model = record_of(w=draw(0))
    for round_ in 1, 2, 3:
        config = ConfigRecord({"server-round": round_} if names_rounds else {})
        content = RecordDict({"arrays": model, "config": config})
        for _ in range(2):
            messages = [Message(content, node, "train") for node in nodes.node_ids]
            first, _ = grid.send_and_receive(messages)
        model = first.content["arrays"]
    assert sum(request.applied != 0 for request in requests) == 10
    assert not any(map(restarts, requests))


def test_a_version_of_fedbuff_that_equals_the_last_loses_no_residual():
    run = Federation()
    inner = FedBuff(2, 2, server_learning_rate=0.0, fraction_evaluate=0.0)
    Compressed(inner).start(run.grid, record_of(**run.initial), 3)
    assert len(run.requests) >= 6
    assert not any(map(restarts, run.requests.values()))


FIRST, DIRECTION = draw(0), draw(1)
SECOND, THIRD = FIRST + 0.01 * DIRECTION, FIRST + 0.02 * DIRECTION
SMALL_RATE = 1e-5


class Sweep:
    """A loop over one client, which moves each model in the same direction."""

    def __init__(self, *models):
        self.nodes = LoopbackGrid(app_of(self.step, [CompressionMod()]), 1)
        self.grid = CompressedGrid(
            self.nodes, uplink="topk(fraction=0.3)", downlink=None, clipped=False
        )
        for model in models:
            self.send(model)

    def step(self, arrays, _):
        return {"w": arrays["w"] + self.rate * DIRECTION}

    def send(self, model, rate=0.01, kind="train"):
        self.rate = rate
        content = RecordDict({"arrays": record_of(w=model)})
        return self.grid.send_and_receive(
            [Message(content, self.nodes.node_ids[0], kind)]
        )

    def delivers_residual(self, model):
        """Return whether more arrives of a small update than the client has trained."""
        (reply,) = self.send(model, SMALL_RATE)
        change = reply.content["arrays"]["w"].numpy() - model
        return np.linalg.norm(change) > 2 * SMALL_RATE * np.linalg.norm(DIRECTION)


def test_each_trial_of_a_sweep_starts_without_a_residual_or_a_warning():
    sweep = Sweep()
    with logged() as warnings:
        for _ in range(3):
            assert not sweep.delivers_residual(FIRST)
            sweep.send(SECOND)
    assert not warnings


def test_one_restart_may_follow_another():
    sweep = Sweep(FIRST, draw(2))
    assert not sweep.delivers_residual(draw(3))


@pytest.mark.parametrize("models", [[FIRST], [FIRST, SECOND, FIRST]])
def test_the_same_model_again_keeps_the_residual(models):
    assert Sweep(*models).delivers_residual(FIRST)


def test_an_evaluation_of_an_earlier_model_keeps_the_residual():
    sweep = Sweep(FIRST, SECOND)
    sweep.send(FIRST, 0.0, "evaluate")
    assert sweep.delivers_residual(THIRD)


@pytest.mark.parametrize("fault", [Fault(request=()), Fault(reply=())])
def test_a_lost_message_does_not_bring_the_residual_back(fault):
    sweep = Sweep(FIRST, SECOND)
    sweep.nodes.faults = ScriptedFaults({(sweep.nodes.exchange + 1, 0): fault})
    assert not any(reply.has_content() for reply in sweep.send(FIRST))
    assert not sweep.delivers_residual(THIRD)


def test_a_checkpoint_of_release_0_23_knows_its_first_model():
    first, later = (Target(Model({"": record_of(w=x)}), ()) for x in (FIRST, THIRD))
    book = ServerFeedbackState(named("ef")).state_dict()
    book["trials"] = {"first": first.model.digest, "advanced": ["a"]}
    stored = upgrade_checkpoint({"book": book, "ledger": {}})["restarts"]
    for target in first, later:
        tracker = RestartTracker.from_state_dict(stored)
        tracker.place_model(target, 5, "a", {}, is_refactored=False)
        tracker.offer_model("a", target.model)
        assert tracker.restarts("a") == (target is first)
