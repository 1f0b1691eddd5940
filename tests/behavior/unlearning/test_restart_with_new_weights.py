"""Restarts with a model that the server has never sent: noticed, or declared."""

import numpy as np
import pytest
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.clients import CompressionMod
from fl_lowrank.feedback_state.client import RESTARTED
from fl_lowrank.strategies import Compressed, CompressedGrid, Moments
from fl_lowrank.tools.testing import LoopbackGrid
from tests.support import legacy_runs, legacy_secure, moments_runs
from tests.support.federations import Federation, draw, read, take_step
from tests.support.small_runs import Killed, logged, partition_of, record_of

#: Other data than the deleted one hardly moves these entries.
IS_SECRET = draw(7) > 1.0


def restarts(request):
    return request.applied == RESTARTED


def round_to_half(model):
    return {name: x.astype(np.float16).astype(x.dtype) for name, x in model.items()}


def perturb(model):
    """Return weights that no digest recognizes, as after a conversion to bfloat16."""
    return model | {"w": model["w"] + 1e-2 * draw(9)}


def retrain(convert, *, in_round=4, back_to=1, declares=False, rate=0.01, **options):
    """Return a run that learns a secret after round ``back_to``, and abandons that."""
    initial = {"frozen": draw(1, shape=(80, 64)), "w": draw(0), "head": draw(2)[:9]}

    def train(model, client, round_):
        step = draw(client, round_)
        if not back_to < round_ < in_round:
            step[IS_SECRET] *= 1e-4
        if round_ >= in_round:  # smaller updates let a residual through
            step /= 10.0
        head = model["head"] + rate * draw(client, round_, 1)[:9]
        return model | {"w": model["w"] + rate * step, "head": head}

    def edit(model, round_, client):
        if round_ != in_round:
            return model
        if declares and client == 0:
            run.wrapper.restart()
        run.abandoned, run.restored = model, convert(run.models[back_to])
        return run.restored

    run = Federation(initial, train, edit, **options)
    return run


def measure_trace(run):
    """Return the share of the secret's effect that has entered the retrained model."""
    learned, returned = (
        np.linalg.norm((new["w"] - old["w"])[IS_SECRET])
        for new, old in [(run.abandoned, run.initial), (run.models[-1], run.restored)]
    )
    return returned / learned


def begins_anew(run, round_, client):
    """Return whether a client's copy is rounded from zeros, and not from its last."""
    gaps = np.diff(np.unique(run.received[round_, client]["w"]))
    return np.mean(gaps < 1.01 * gaps.min()) > 0.5


CONVERSIONS = {
    "float16": round_to_half,
    "float64": lambda model: {n: x.astype(np.float64) for n, x in model.items()},
    "new head": lambda model: model | {"head": draw(3)[:9]},
    "new counter": lambda model: model | {"steps": np.array([3])},
}


@pytest.mark.parametrize("back_to", [0, 1])
@pytest.mark.parametrize("name", CONVERSIONS)
def test_a_converted_checkpoint_is_noticed(name, back_to):
    run = retrain(CONVERSIONS[name], back_to=back_to).run(5)
    assert run.list_rounds(restarts) == [4]
    assert measure_trace(run) < 1e-4


def test_a_converted_checkpoint_is_noticed_after_a_resume(tmp_path):
    path = tmp_path / "run.ckpt"
    run = retrain(round_to_half).run(3, checkpoint=path)
    assert run.run(4, resume=path).list_rounds(restarts) == [4]


def test_a_new_head_is_noticed_after_steps_that_float16_cannot_resolve():
    run = retrain(CONVERSIONS["new head"], rate=2e-5).run(4)
    assert run.list_rounds(restarts) == [4]


#: Values of float16 from 1 to 2, where its resolution is 1e-3.
COARSE = (1.0 + abs(draw(0)) % 1.0).astype(np.float16).astype(np.float32)


@pytest.mark.parametrize(
    "path",
    [
        pytest.param(lambda r: 2e-5 * r * np.sign(draw(1)), id="steady"),
        pytest.param(lambda r: 5e-5 * draw(r), id="random"),
        pytest.param(lambda r: 6e-4 * (r % 2) + 1e-5 * draw(r), id="to and fro"),
    ],
)
def test_steps_that_float16_cannot_resolve_cause_no_restart(path):
    run = Federation({"w": COARSE}, edit=lambda m, r, c: {"w": COARSE + path(r)})
    assert not run.run(6).list_rounds(restarts)


def test_an_exact_return_is_noticed_among_models_that_are_equal_in_float16():
    def edit(model, round_, _):
        return {"w": COARSE + 2e-5 * (2 if round_ == 5 else round_)}

    assert Federation({"w": COARSE}, edit=edit).run(6).list_rounds(restarts) == [5]


def test_rounding_the_current_model_causes_no_restart():
    run = retrain(round_to_half, back_to=3).run(5)
    assert not run.list_rounds(restarts)


def test_fixed_heads_that_return_in_turns_cause_no_restart():
    def edit(model, round_, client):
        return model | {"head": draw(5)[:9] + 0.1 * draw(client)[:9]}

    run = Federation({"w": draw(0), "head": draw(5)[:9]}, edit=edit)
    run.sample = lambda round_: (0, 1) if round_ % 2 else (1, 0)
    assert not any(map(restarts, run.run(5).requests.values()))


def test_without_the_call_an_unknown_model_keeps_a_trace():
    run = retrain(perturb).run(4)
    assert not run.list_rounds(restarts)
    assert measure_trace(run) > 1e-3
    assert not begins_anew(run, 4, 0)


SETTINGS = {
    "default": {},
    "plain": {"feedback": "plain"},
    "ef21": {"feedback": "ef21"},
    "per-node": {"feedback": "ef21sgdm", "memory": "per-node"},
    "diana": {"feedback": "diana", "uplink": "*: randk(fraction=0.5)"},
    "replays": {"replays": True},
}


@pytest.mark.parametrize("name", SETTINGS)
def test_a_declared_restart_leaves_no_trace(name):
    run = retrain(perturb, declares=True).run(5, **SETTINGS[name])
    assert measure_trace(run) < 1e-4
    assert begins_anew(run, 4, 0)
    assert {row["num_replies"] - row["dropped"] for row in run.ledger.rounds()} == {2}
    assert not run.warnings
    assert np.array_equal(*(run.received[r, 0]["frozen"] for r in (3, 4)))


def retrain_with_warm_starts(secret, rounds, feedback):
    """Return the last model of a run whose abandoned rounds depend on a secret."""

    def train(model, client, round_):
        step = draw(client, round_, secret if round_ < rounds[-1] else 0)
        return {"w": model["w"] + 0.01 * step}

    def edit(model, round_, client):
        if client == 0 and round_ in rounds:
            run.wrapper.restart()
        return perturb(run.initial) if round_ in rounds else model

    run = Federation(train=train, edit=edit)
    settings = {"uplink": "*: powersgd(rank=2)", "downlink": None, "feedback": feedback}
    return run.run(rounds[-1] + 1, **settings).models[-1]["w"]


@pytest.mark.parametrize("rounds", [(3,), (2, 3)], ids=["once", "twice"])
@pytest.mark.parametrize("feedback", ["plain", "ef", "ef21"])
def test_no_warm_start_survives_a_restart(feedback, rounds):
    first, second = (retrain_with_warm_starts(x, rounds, feedback) for x in (1, 2))
    assert np.array_equal(first, second)


def test_without_feedback_only_a_lost_reply_repeats_a_restart():
    def train(model, client, round_):
        if (round_, client) == (2, 1):
            raise ValueError("out of memory")
        return take_step(model, client, round_)

    def edit(model, round_, client):
        if (round_, client) == (2, 0):
            run.wrapper.restart()
        if (round_, client) == (3, 0):
            run.wrapper.evict(*run.wrapper.ledger.clients)
        return model

    run = Federation(train=train, edit=edit)
    run.grid.raise_errors = False
    run.run(4, feedback="plain")
    assert [run.list_rounds(restarts, client) for client in (0, 1)] == [[2], [2, 3]]


def test_a_restart_reaches_every_grid_of_a_strategy():
    class InRegions(FedAvg):
        def start(self, north, south, arrays):
            for _ in range(2):
                strategy.restart()
                for grid in north, south:
                    arrays = super().start(grid, arrays, 1).arrays

    regions = Federation(), Federation()
    strategy = Compressed(InRegions(fraction_evaluate=0.0), seed=0)
    strategy.start(*(x.grid for x in regions), record_of(w=draw(0)))
    assert [x.list_rounds(restarts) for x in regions] == [[1], [1]]


@pytest.mark.parametrize("feedback", ["ef", "ef21"])
def test_a_loop_declares_a_restart_on_its_grid(feedback):
    run = retrain(perturb, declares=True).run(5, over_grid=True, feedback=feedback)
    assert measure_trace(run) < 1e-4
    assert begins_anew(run, 4, 1)


def test_a_grid_restarts_before_the_first_model_of_a_resumed_loop(tmp_path):
    path, run = tmp_path / "run.ckpt", Federation()
    run.run(2, over_grid=True, checkpoint=path).wrapper.save(record_of(**run.models[2]))
    grid = CompressedGrid(run.grid, resume=path)
    grid.restart()
    FedAvg(fraction_evaluate=0.0).start(grid, grid.last_model, 2)
    assert run.list_rounds(restarts) == [1]


@pytest.mark.parametrize("feedback", ["ef", "ef21"])
def test_a_legacy_strategy_declares_a_restart(feedback):
    app = retrain(perturb)

    class Client(legacy_runs.Quadratic):
        def fit(self, parameters, config):
            model = dict(zip(app.initial, parameters, strict=True))
            return [*app.train(model, self.index, config["round"]).values()], 1, {}

    class Retraining(legacy_runs.Counting):
        def aggregate_fit(self, server_round, results, failures):
            parameters, metrics = super().aggregate_fit(server_round, results, failures)
            arrays = legacy_runs.parameters_to_ndarrays(parameters)
            app.models.append(dict(zip(app.initial, arrays, strict=True)))
            if server_round == 3:
                strategy.restart()
                arrays = [*app.edit(app.models[-1], 4, 0).values()]
            return legacy_runs.ndarrays_to_parameters(arrays), metrics

    app.models.append(app.initial)
    initial = legacy_runs.ndarrays_to_parameters([*app.initial.values()])
    inner = Retraining(initial_parameters=initial, fraction_evaluate=0.0)
    strategy = Compressed(inner, feedback=feedback, seed=0)
    legacy_runs.train(strategy, legacy_runs.wrapped(Client), 5)
    assert inner.counts == [(3, 0)] * 5
    assert measure_trace(app) < 1e-4


def test_a_restart_under_secure_aggregation_sends_the_model_whole():
    app, received = retrain(perturb), {}

    def work(arrays, client, round_):
        model = received[round_, client] = dict(zip(app.initial, arrays, strict=True))
        return [*app.train(model, client, round_).values()]

    class Retraining(legacy_secure.Recording):
        def aggregate_fit(self, server_round, results, failures):
            parameters, metrics = super().aggregate_fit(server_round, results, failures)
            arrays = legacy_runs.parameters_to_ndarrays(parameters)
            app.models.append(dict(zip(app.initial, arrays, strict=True)))
            if server_round == 3:
                strategy.restart()
                arrays = [*app.edit(app.models[-1], 4, 0).values()]
            return legacy_runs.ndarrays_to_parameters(arrays), metrics

    app.models.append(app.initial)
    app.received = received
    inner = Retraining([*app.initial.values()])
    strategy = Compressed(inner, seed=0)
    legacy_secure.federate(work, 5, inner=inner, wrap=lambda _: strategy)
    assert begins_anew(app, 4, 0)
    assert not begins_anew(app, 5, 0)


def test_a_model_that_was_only_evaluated_leaves_no_trace():
    options = {"fraction_evaluate": 1.0}
    run = retrain(dict, in_round=2, back_to=0, declares=True, options=options).run(2)
    assert begins_anew(run, 2, 0)


def test_a_new_client_replays_no_abandoned_model():
    run = retrain(perturb, in_round=2, back_to=0, declares=True, num_clients=21)
    run.sample = lambda round_: range(19 + round_)
    del run.initial["frozen"]
    assert begins_anew(run.run(2, replays=True), 2, 20)


@pytest.mark.parametrize("feedback", ["ef", "ef21"])
@pytest.mark.parametrize("stop", [4, 5])
def test_an_absent_client_restarts_after_a_resume(stop, feedback, tmp_path):
    path = tmp_path / "run.ckpt"
    run = retrain(perturb, declares=True)
    run.sample = lambda round_: (0,) if round_ in (4, 5) else (0, 1)
    run.run(stop, feedback=feedback, checkpoint=path)
    run.run(7, feedback=feedback, resume=path)
    assert measure_trace(run) < 1e-4
    assert begins_anew(run, 6, 1)
    if feedback == "ef":
        assert [run.list_rounds(restarts, client) for client in (0, 1)] == [[4], [6]]


def test_each_cluster_restarts_once():
    own = [{"w": draw(0)}, {"w": draw(1)}]

    def edit(model, round_, client):
        if (round_, client) == (3, 0):
            run.wrapper.restart()
        return {"w": own[client]["w"] + 0.01 * draw(round_, client)}

    run = Federation(edit=edit)
    run.run(5)
    assert [run.list_rounds(restarts, client) for client in (0, 1)] == [[3], [3]]


def test_the_checkpoint_has_a_restart_from_the_middle_of_a_round(tmp_path):
    class Crashing(FedAvg):
        def aggregate_train(self, server_round, replies):
            if server_round == 3:
                run.wrapper.restart()
                raise Killed
            return super().aggregate_train(server_round, replies)

    path, run = tmp_path / "run.ckpt", Federation(base=Crashing)
    with pytest.raises(Killed):
        run.run(3, checkpoint=path)
    run.base = FedAvg
    run.run(4, resume=path)
    assert run.list_rounds(restarts) == [3]
    assert [row["num_replies"] for row in run.ledger.rounds()] == [2] * 4


@pytest.mark.parametrize("is_new_wrapper", [False, True])
def test_a_restart_may_precede_a_resume(is_new_wrapper, tmp_path):
    path, run = tmp_path / "run.ckpt", Federation()
    strategy = run.run(2, checkpoint=path).wrapper
    copy = path.with_name("copy.ckpt")
    copy.write_bytes(path.read_bytes())
    if is_new_wrapper:
        strategy = Compressed(strategy.inner)
    strategy.restart()
    strategy.start(run.grid, record_of(**run.models[2]), 4, resume=copy)
    assert run.list_rounds(restarts) == [3]


def test_a_restart_before_a_new_run_changes_nothing():
    run = Federation()
    strategy = Compressed(FedAvg(fraction_evaluate=0.0), seed=0)
    strategy.restart()
    result = strategy.start(run.grid, record_of(**run.initial), 2)
    assert np.array_equal(read(result.arrays)["w"], Federation().run(2).models[2]["w"])


@pytest.mark.parametrize("first_period", [1, 0])
def test_a_restart_drops_averaged_and_local_moments(first_period):
    kinds = {}

    def record_moments(message, context, call_next):
        if "config" in message.content:
            key = message.content["config"]["server-round"], partition_of(context)
            names = message.content.array_records.get("moments", ())
            kinds[key] = {name.partition("/")[0] for name in names}
        return call_next(message, context)

    moments = Moments(first_period=first_period)
    strategy = Compressed(FedAvg(fraction_evaluate=0.0), moments=moments, seed=0)
    app = moments_runs.app([CompressionMod(), record_moments], num_steps=lambda _: 1)
    with logged() as warnings:
        moments_runs.run(
            strategy,
            grid=LoopbackGrid(app, 2),
            evaluate_fn=lambda round_, _: strategy.restart() if round_ == 2 else None,
        )
    assert not warnings
    for client in 0, 1:
        assert kinds[2, client] == kinds[4, client] >= {"first", "second"}
        assert kinds[3, client] == set()


def test_the_name_stays_that_of_a_strategy_which_has_it():
    class Own(FedAvg):
        restart = "never"

    def edit(model, round_, _):
        if round_ == 2:
            Compressed.restart(run.wrapper)
        return model

    run = Federation(base=Own, edit=edit)
    assert run.run(2).list_rounds(restarts) == [2]
    with logged() as warnings:
        run.wrapper.restart = "always"
        assert run.wrapper.restart == run.wrapper.inner.restart == "always"
    assert ["Compressed.restart(strategy)" in line for line in warnings] == [True]


def refuse_new_weights(new, *, declares):
    """Return the last model of an app whose sites cannot train a model for a while."""

    class Replacing(FedAvg):
        def aggregate_train(self, server_round, replies):
            arrays, metrics = super().aggregate_train(server_round, replies)
            if server_round != 3:
                return arrays, metrics
            if declares:
                run.wrapper.restart()
            return record_of(**new(run.models[-1])), metrics

    def train(model, client, round_):
        w = model["w"]
        fits = model.keys() == {"w"} and w.shape == (72, 64)
        if round_ < 9 and not (fits and np.allclose(w, draw(0), atol=0.5)):
            raise ValueError("cannot load the model")
        return take_step(model, client, round_)

    run = Federation(train=train, base=Replacing)
    run.grid.raise_errors = False
    return run.run(9).models[-1]


def mark(model):
    w = model["w"].copy()
    w[0, 0] = 9.0
    return {"w": w}


@pytest.mark.parametrize(
    ("new", "declares"),
    [
        pytest.param(lambda _: {"w": draw(8)}, False, id="new weights"),
        pytest.param(lambda _: {"w": draw(0, shape=(73, 64))}, False, id="new shape"),
        pytest.param(lambda m: m | {"head": draw(8)[:9]}, False, id="new name"),
        pytest.param(mark, True, id="declared"),
    ],
)
def test_recovery_does_not_return_to_an_abandoned_model(new, declares):
    found, expected = refuse_new_weights(new, declares=declares), new({"w": draw(0)})
    assert found.keys() == expected.keys()
    assert np.allclose(found["w"], expected["w"], atol=0.2)
