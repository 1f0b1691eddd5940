"""How each kind of array is sent under secure aggregation, in both directions."""

import numpy as np
import pytest
from flwr.common import ndarrays_to_parameters, parameters_to_ndarrays

from fl_lowrank.plan.causes import Cause
from tests.support.legacy_secure import (
    EXACT,
    ROUNDING,
    Client,
    Recording,
    create_model,
    federate,
    take_steps,
)


def draw_weights(shape, *, positive=None, zero=None):
    x = np.random.default_rng(1).normal(0.0, 0.1, shape).astype(np.float32)
    if positive is not None:
        x[positive] = 0.05 + abs(x[positive])
    if zero is not None:
        x[zero] = 0.0
    return x


def test_only_variances_and_many_zeros_cost_the_window():
    variances, pruned = Cause.SECURE_VARIANCES, Cause.SECURE_PRUNED
    kinds = [
        (draw_weights((11, 784), positive=np.s_[3, 100:300]), None),  # smooth
        (draw_weights((32, 16, 3, 3), positive=np.s_[5, :8]), None),
        (draw_weights((100, 24), zero=0), None),  # a padding row
        (draw_weights((100, 25), zero=np.s_[:6]), pruned),
        (draw_weights((5000,), positive=np.s_[70:120]), variances),
        (draw_weights((1, 5000), positive=np.s_[0, 70:120]), variances),
        (draw_weights((2, 900), positive=1), variances),
        (draw_weights((900, 2), positive=np.s_[:, 1]), variances),
        (draw_weights((5, 2, 300), positive=np.s_[:, 1]), variances),
    ]
    inner, received = Recording([x for x, _ in kinds]), {}

    def work(arrays, client, round_):
        received[round_] = arrays
        trained = take_steps()(arrays, client, round_)
        return [new * (old != 0.0) for new, old in zip(trained, arrays, strict=True)]

    ours = federate(work, 2, inner=inner)
    for i, (_, cause) in enumerate(kinds):
        assert ours.list_ways(2)[i] == ("full" if cause else "window")
        shown = ours.list_causes("up", str(i)) - {Cause.SECURE_FIRST_SUM}
        assert shown == ({cause} if cause else set())
        is_exact = np.array_equal(received[2][i], inner.models[1][i].astype(np.float32))
        assert is_exact == (cause is variances)
        assert is_exact == (variances in ours.list_causes("down", str(i)))


@pytest.mark.parametrize("downlink", ["auto", None])
def test_integers_stay_exact_after_a_resume(downlink, tmp_path, monkeypatch):
    table = np.random.default_rng(0).integers(-25, 25, (64, 64))
    votes = np.random.default_rng(1).integers(-2, 3, table.shape)

    def work(arrays, client, round_):
        np.testing.assert_allclose(
            arrays[2], table + (round_ - 1) * votes, atol=ROUNDING
        )
        return [*take_steps()(arrays[:2], client, round_), np.rint(arrays[2]) + votes]

    def create_strategy():
        inner = Recording([])
        inner.initial_parameters = None  # so only the checkpoint has the first dtypes
        return inner

    monkeypatch.setattr(Client, "get_parameters", lambda *_, **__: create_model(table))
    path = tmp_path / "run"
    federate(work, 2, inner=create_strategy(), checkpoint=path, downlink=downlink)
    ours = federate(work, 4, inner=create_strategy(), resume=path, downlink=downlink)
    assert ours.list_ways(4) == ["window", "full", "packed"]
    assert Cause.SECURE_INTEGER in ours.list_causes("up", "2")
    np.testing.assert_allclose(ours.inner.means[4][2], table + 4 * votes, atol=ROUNDING)


@pytest.mark.parametrize("downlink", ["auto", "1: f16(); *: auto"])
def test_compact_has_the_downlink_of_the_default(downlink):
    runs = (
        federate(num_rounds=2, preset=p, downlink=downlink)
        for p in ("compact", "default")
    )
    compact, default = (run.strategy.ledger.round(2)["bytes_down"] for run in runs)
    assert compact == pytest.approx(default, rel=0.03)


def test_a_small_model_in_float64_has_the_full_width():
    ours = federate(num_rounds=2, model=[np.float64(x) for x in create_model()])
    assert ours.list_ways(2) == ["full", "full"]
    assert Cause.SECURE_FLOAT64 in ours.list_causes("up", "0")
    assert ours.measure_error(2) < EXACT


class AddingNoise(Recording):
    """Adds noise to the mean of the second round."""

    def aggregate_fit(self, server_round, results, failures):
        mean, metrics = super().aggregate_fit(server_round, results, failures)
        rng, scale = np.random.default_rng(0), 1e-3 * (server_round == 2)
        noisy = [
            x + scale * rng.standard_normal(x.shape, np.float32)
            for x in parameters_to_ndarrays(mean)
        ]
        return ndarrays_to_parameters(noisy), metrics


def test_a_strategy_that_has_once_changed_the_mean_gets_no_window(tmp_path):
    """A second request would tell the clients about the sum before its noise."""
    path = tmp_path / "run"
    first = federate(num_rounds=4, inner=AddingNoise(create_model()), checkpoint=path)
    assert [first.list_ways(r)[0] for r in (2, 3, 4)] == ["window", "full", "full"]
    resumed = federate(num_rounds=7, inner=AddingNoise(create_model()), resume=path)
    assert resumed.list_ways(7) == ["full", "full"]
