"""Small apps that rely on docs/reference/guarantees.md, beyond the generated ones."""

import numpy as np
import pytest

from tests.support.list_apps import APIS, ListApp, average

pytestmark = pytest.mark.parametrize("api", APIS)


def normal(shape, *seed):
    return np.random.default_rng(seed).standard_normal(shape, np.float32)


WEIGHTS = normal((64, 96), 0)


def draw_step(*seed):
    """Return a change of rank one, whose factors cannot express scattered zeros."""
    return 0.05 * np.outer(normal(64, 1, *seed), normal(96, 2, *seed))


def train_weights(model, client, round_):
    return [x + 0.05 * normal(x.shape, 3, client, round_) for x in model]


def add_mean(model, replies, round_):
    return [x + d for x, d in zip(model, average(model, replies, round_), strict=True)]


@pytest.mark.parametrize("is_delta", [False, True])
@pytest.mark.parametrize("shape", [(64, 1), (1, 96), (64, 96)])
def test_untouched_entries_arrive_unchanged(api, shape, is_delta):
    def find_touched(round_):
        return np.broadcast_to(normal(shape, 4, round_) > -1.0, WEIGHTS.shape)

    def train(model, client, round_):
        step = draw_step(client, round_) * find_touched(round_)
        return [step if is_delta else model[0] + step]

    def aggregate(model, replies, round_):
        for (x,) in replies:
            change = x if is_delta else x - model[0]
            assert not change[~find_touched(round_)].any()
        return (add_mean if is_delta else average)(model, replies, round_)

    plain, found = ListApp([WEIGHTS], train, aggregate, 3, 2).compare(api)
    error, moved = (np.std(x - plain.model[0]) for x in (found.model[0], WEIGHTS))
    assert error < 0.1 * moved


def test_a_clients_own_mask_is_sent_once(api):
    masks = normal((3, *WEIGHTS.shape), 5) > 0.0

    def train(model, client, round_):
        return [train_weights(model, client, round_)[0] * masks[client]]

    def aggregate(model, replies, round_):
        assert {(x != 0.0).tobytes() for (x,) in replies} == {*map(bytes, masks)}
        return average(model, replies, round_)

    found = ListApp([WEIGHTS], train, aggregate, 3).run(api, {"uplink": "topk(k=9)"})
    first, *later = (row["bytes_up"] for row in found.ledger.rounds())
    assert first - max(later) > 0.9 * masks.size / 8


@pytest.mark.parametrize("start", [0.0, 1e-3])
@pytest.mark.parametrize("sign", [1, -1])
def test_variances_stay_positive_under_deltas(api, sign, start):
    def train(model, client, round_):
        delta = 0.05 * normal(5000, 6, client, round_)
        delta[:40] = 1e-5 - 0.66 * model[0][:40]
        return [sign * delta]

    def aggregate(model, replies, round_):
        model = add_mean(model, [[sign * x] for (x,) in replies], round_)
        assert (model[0][:40] > 0.0).all()
        return model

    initial = normal(5000, 7)
    initial[:40] = start
    ListApp([initial], train, aggregate, 4, 2).run(api, {})


def test_a_large_update_keeps_a_stricter_rule(api):
    def train(model, client, round_):
        return [x + 0.3 * normal(x.shape, 8, i) for i, x in enumerate(model)]

    def aggregate(model, replies, round_):
        assert np.var(replies[0][0] - train(model, 0, 0)[0]) < 3e-5 * 0.3**2
        return replies[0]

    spec = "0: waterfill(nmse=0.00001); *: topk(fraction=0.05)"
    app = ListApp([WEIGHTS, normal((90, 70), 9)], train, aggregate, 2, 2)
    app.run(api, {"uplink": spec})


def test_a_budget_leaves_a_lossless_array_lossless_and_says_so(api):
    def train(model, client, round_):
        weights, square = train_weights(model, client, round_)
        return [weights, (square + square.T) / 2.0]

    app = ListApp([WEIGHTS, np.eye(40, dtype=np.float32)], train, num_rounds=2)
    plain, found = app.compare(api, uplink="budget(bytes=2000)")
    np.testing.assert_allclose(found.model[1], plain.model[1], atol=1e-6)
    assert any("allows 2000: '1' holds symmetric" in line for line in found.warnings)


def test_a_budget_covers_the_small_arrays(api):
    app = ListApp([WEIGHTS, normal(16, 1)], train_weights, num_rounds=2)
    found = app.run(api, {"uplink": "budget(bytes=400)", "downlink": None})
    assert found.list_reasons("up")["1"] == {"small"}
    assert not found.warnings


def test_deltas_as_large_as_the_weights_cost_as_much_as_weights(api):
    initial = [0.05 * WEIGHTS]
    weights, deltas = (
        app.run(api, {}).compute_last_ratio("up")
        for app in (
            ListApp(initial, lambda m, c, _: [m[0] + draw_step(c)], average, 2, 2),
            ListApp(initial, lambda m, c, _: [draw_step(c)], add_mean, 2, 2),
        )
    )
    assert deltas > weights / 1.5


def test_the_smallest_arrays_are_exact_on_both_links(api):
    initial = [normal((300, 300), 0), normal(40, 1), normal(300, 2)]
    plain, found = ListApp(initial, train_weights, average, 2, 2).compare(api)
    assert np.array_equal(found.model[1], plain.model[1])
    assert found.list_reasons("up")["2"] == {"default"}


@pytest.mark.parametrize("is_refactored", [False, True])
def test_an_orthogonal_start_is_no_refactoring(api, is_refactored):
    def aggregate(model, replies, round_):
        (mean,) = average(model, replies, round_)
        return [np.linalg.svd(mean, full_matrices=False)[2] if is_refactored else mean]

    def train(model, client, round_):
        return [model[0] + 0.001 * draw_step(client, round_)]

    initial = np.linalg.qr(WEIGHTS.T)[0].T.copy()
    found = ListApp([initial], train, aggregate, 3, 2).run(api, {})
    assert ("refactored" in found.list_reasons("up")["0"]) == is_refactored


def test_the_ledger_names_reshaped_replies(api):
    app = ListApp(
        [WEIGHTS],
        lambda *arguments: [train_weights(*arguments)[0].ravel()],
        lambda *arguments: [average(*arguments)[0].reshape(WEIGHTS.shape)],
        num_rounds=3,
    )
    assert "reshaped-replies" in app.run(api, {}).list_reasons("down")["0"]


def test_the_ledger_names_control_variates(api):
    app = ListApp([WEIGHTS, 0.0 * WEIGHTS], train_weights, average, 3, 2)
    found = app.run(api, {})
    assert all("variates" in found.list_reasons(link)["0"] for link in ("up", "down"))


@pytest.mark.parametrize("optimizer", ["sgd", "adam", "none"])
def test_small_weights_are_uneven_unless_they_collapse(api, optimizer):
    weights = normal((320, 320), 0)  # the size floor would keep a small array precise
    is_large = normal(weights.shape, 10) > 0.5

    def train(model, client, round_):
        noise = normal(weights.shape, 11, client, round_)
        factor = {"sgd": 0.8, "adam": 0.2 * noise, "none": 1.0 + 0.8 * noise}[optimizer]
        return [np.where(is_large, model[0] + 0.05 * noise, factor * model[0])]

    initial = np.where(is_large, weights, 1e-4 * weights)
    found = ListApp([initial], train, average, 4, 2).run(api, {})
    for link in ("up", "down"):
        reasons = found.list_reasons(link)["0"]
        assert ("decayed" in reasons) == (optimizer == "adam")
        assert reasons & {"decayed", "uneven"}


def test_a_rolling_submodel_is_not_called_stalled(api):
    def aggregate(model, replies, round_):
        return [np.roll(average(model, replies, round_)[0], 1, 0)]

    app = ListApp([WEIGHTS[:32]], train_weights, aggregate, 24, 2)
    assert not app.run(api, {}).warnings
