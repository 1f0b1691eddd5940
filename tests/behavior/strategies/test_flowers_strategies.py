"""Which of Flower's strategies support which error-feedback methods and settings."""

from collections.abc import Iterable

import numpy as np
import pytest
from flwr.app import ArrayRecord, Message, MetricRecord
from flwr.clientapp.mod import adaptiveclipping_mod, fixedclipping_mod
from flwr.serverapp.strategy import (
    DifferentialPrivacyClientSideAdaptiveClipping,
    DifferentialPrivacyClientSideFixedClipping,
    DifferentialPrivacyServerSideFixedClipping,
    FedAvg,
    Strategy,
)

from fl_lowrank.clients import CompressionMod
from fl_lowrank.clients.storage import default
from fl_lowrank.errors import SettingError
from fl_lowrank.strategies import Compressed
from fl_lowrank.tools.testing import LoopbackGrid
from tests.support.flower_strategies import LINEAR, OTHERS, clipped
from tests.support.small_runs import (
    LR,
    NUM_NODES,
    Overriding,
    changing,
    distance,
    initial_arrays,
    quadratic_app,
    train,
)


class Delegating(Strategy):
    """A third-party wrapper that delegates to an inner strategy."""

    def __init__(self, strategy: Strategy) -> None:
        self.strategy = strategy

    def configure_train(self, *args: object) -> object:
        return self.strategy.configure_train(*args)

    def aggregate_train(self, *args: object) -> object:
        return self.strategy.aggregate_train(*args)

    def configure_evaluate(self, *args: object) -> object:
        return self.strategy.configure_evaluate(*args)

    def aggregate_evaluate(self, *args: object) -> object:
        return self.strategy.aggregate_evaluate(*args)

    def summary(self) -> None:
        self.strategy.summary()


@pytest.mark.parametrize("name", [*LINEAR, *OTHERS])
def test_lossless_uplink_preserves_every_strategys_result(name: str) -> None:
    """An update counts as delivered even if the strategy then discards it."""
    make = (LINEAR | OTHERS)[name]
    plain = train(make(), num_rounds=3)
    methods = [("plain", "sum"), ("ef", "sum"), ("ef21", "per-node")]
    if name in LINEAR:
        methods.append(("ef21", "sum"))
    for feedback, memory in methods:
        strategy = Compressed(make(), "identity()", feedback, memory=memory, seed=0)
        compressed = train(strategy, num_rounds=3)
        assert distance(plain.arrays, compressed.arrays) < 2e-6
        assert np.linalg.norm(compressed.arrays["w"].numpy()) > 0.05
        for round_, metrics in plain.train_metrics_clientapp.items():
            found = compressed.train_metrics_clientapp[round_]
            assert {k: found[k] for k in metrics} == pytest.approx(
                dict(metrics.items())
            )


@pytest.mark.parametrize("name", OTHERS)
def test_nonlinear_strategies_reject_an_aggregated_feedback_state(name: str) -> None:
    with pytest.raises(SettingError, match=r"needs individual updates.*per-node"):
        Compressed(OTHERS[name](), "identity()", "ef21")
    # Without compression, the combination is allowed.
    Compressed(OTHERS[name](), None, "ef21")


class Recording(FedAvg):
    """Records the last round's global model and individual replies."""

    def configure_train(
        self, server_round: int, arrays: ArrayRecord, *args: object
    ) -> Iterable[Message]:
        self.sent = arrays["w"].numpy()
        return super().configure_train(server_round, arrays, *args)

    def aggregate_train(
        self, server_round: int, replies: Iterable[Message]
    ) -> tuple[ArrayRecord | None, MetricRecord | None]:
        replies = list(replies)
        self.given = [r.content["arrays"]["w"].numpy() for r in replies]
        return super().aggregate_train(server_round, replies)


def test_each_decoded_reply_equals_its_clients_state() -> None:
    inner = Recording()
    strategy = Compressed(
        inner, "*: topk(fraction=0.3)", "ef21", memory="per-node", seed=0
    )
    grid = LoopbackGrid(quadratic_app(), NUM_NODES)
    train(strategy, grid=grid, num_rounds=5)
    assert len(inner.given) == NUM_NODES
    for partition, given in enumerate(inner.given):
        # The final evaluation request has committed the client's state.
        memory = default.load_from_context(grid.contexts[grid.node_ids[partition]])
        update = (given - inner.sent) / LR
        found = memory.tensors["w"].numpy()
        np.testing.assert_allclose(update, found, rtol=1e-4, atol=1e-3)
        assert np.linalg.norm(found) > 0.1


def test_a_custom_strategy_can_be_declared_linear() -> None:
    compressed = train(
        Compressed(Overriding(), "identity()", "ef21", linear=True, seed=0)
    )
    assert distance(train(FedAvg()).arrays, compressed.arrays) < 1e-6


def test_a_dp_wrapper_around_compressed_is_reported(caplog) -> None:
    wrong = DifferentialPrivacyServerSideFixedClipping(
        Compressed(FedAvg(), "identity()", "plain", seed=0), 0.0, 1.0, 4
    )
    plain = DifferentialPrivacyServerSideFixedClipping(FedAvg(), 0.0, 1.0, 4)
    assert distance(train(wrong).arrays, train(plain).arrays) < 1e-6
    assert caplog.text.count("must be the outermost wrapper") == 1


def test_server_side_dp_clips_the_decoded_updates() -> None:
    norm = 0.5
    result = train(
        Compressed(clipped(norm), "identity()", "plain", seed=0), num_rounds=1
    )
    assert np.linalg.norm(result.arrays["w"].numpy()) <= norm * (1 + 1e-6)
    unclipped = train(Compressed(FedAvg(), "identity()", "plain", seed=0), num_rounds=1)
    assert np.linalg.norm(unclipped.arrays["w"].numpy()) > 2 * norm


def test_an_undecodable_reply_does_not_make_dp_skip_the_round() -> None:
    """A DP wrapper skips rounds with error replies; one client must not force that."""

    def corrupt(reply: Message) -> None:
        reply.content["metrics"]["num-examples"] = -1

    app = quadratic_app([changing(corrupt, 1), CompressionMod()])
    strategy = Compressed(clipped(), "identity()", "plain", seed=0)
    result = train(strategy, app)
    assert sorted(result.train_metrics_clientapp) == [1, 2]
    assert np.linalg.norm(result.arrays["w"].numpy()) > 0.1


PRIVATE = ["fixed clipping", "adaptive clipping"]


@pytest.mark.parametrize("name", PRIVATE)
def test_an_error_does_not_make_dp_skip_the_round(name: str) -> None:
    def fail(reply: Message) -> None:
        raise RuntimeError("out of memory")

    app = quadratic_app([changing(fail, 1), CompressionMod()])
    result = train(Compressed(OTHERS[name](), "identity()", "plain", seed=0), app)
    assert sorted(result.train_metrics_clientapp) == [1, 2]
    assert np.linalg.norm(result.arrays["w"].numpy()) > 0.1


@pytest.mark.parametrize("name", PRIVATE)
def test_dp_continues_after_a_round_without_usable_replies(name: str) -> None:
    rounds: list[int] = []

    def corrupt(reply: Message) -> None:
        rounds.append(1)
        if len(rounds) <= NUM_NODES:
            reply.content["metrics"]["num-examples"] = -1

    app = quadratic_app([changing(corrupt, *range(NUM_NODES)), CompressionMod()])
    strategy = Compressed(OTHERS[name](), "identity()", "plain", seed=0)
    result = train(strategy, app)
    assert sorted(result.train_metrics_clientapp) == [2]
    assert np.linalg.norm(result.arrays["w"].numpy()) > 0.1


@pytest.mark.parametrize("name", PRIVATE)
def test_server_side_clipping_rejects_linear(name: str) -> None:
    with pytest.raises(SettingError, match=r"clips individual updates.*omit linear="):
        Compressed(OTHERS[name](), "identity()", "plain", linear=True)


def test_a_nan_loss_does_not_reach_the_model() -> None:
    def corrupt(reply: Message) -> None:
        reply.content["metrics"]["loss"] = float("nan")  # QFedAvg weighs by it

    app = quadratic_app([changing(corrupt, 1), CompressionMod()])
    result = train(Compressed(OTHERS["QFedAvg"](), "identity()", "plain", seed=0), app)
    assert sorted(result.train_metrics_clientapp) == [1, 2]
    assert np.isfinite(result.arrays["w"].numpy()).all()


CLIENT_SIDE = {
    "fixed": (
        lambda: DifferentialPrivacyClientSideFixedClipping(FedAvg(), 0.0, 1.0, 4),
        fixedclipping_mod,
    ),
    "adaptive": (
        lambda: DifferentialPrivacyClientSideAdaptiveClipping(
            FedAvg(), 0.0, 4, initial_clipping_norm=1.0
        ),
        adaptiveclipping_mod,
    ),
}


@pytest.mark.parametrize("name", CLIENT_SIDE)
@pytest.mark.parametrize(
    "uplink", ["identity()", "*: topk(fraction=0.5)", "*: randk(fraction=0.5)"]
)
def test_clients_clip_before_they_compress(name: str, uplink: str) -> None:
    make, clipping_mod = CLIENT_SIDE[name]
    app = quadratic_app([CompressionMod(), clipping_mod])
    result = train(Compressed(make(), uplink, "plain", seed=0), app, num_rounds=1)
    norm = np.linalg.norm(result.arrays["w"].numpy())
    assert 0.1 < norm <= 1.0 + 1e-6


@pytest.mark.parametrize("name", CLIENT_SIDE)
def test_the_defaults_keep_the_clipping_norm(
    name: str, caplog: pytest.LogCaptureFixture
) -> None:
    make, clipping_mod = CLIENT_SIDE[name]
    strategy = Compressed(make(), seed=0)
    strategy.seed = 3  # parses all arguments again
    app = quadratic_app([CompressionMod(), clipping_mod])
    result = train(strategy, app, num_rounds=1)
    assert 0.1 < np.linalg.norm(result.arrays["w"].numpy()) <= 1.0
    assert strategy.feedback.name == "ef"
    assert "sampled with seed=3" in caplog.text


@pytest.mark.parametrize("linear", [None, True])
def test_a_stateful_method_could_undo_clipping_and_is_rejected(
    linear: bool | None,
) -> None:
    make, _ = CLIENT_SIDE["fixed"]
    with pytest.raises(SettingError, match='clipping, but feedback="ef21"'):
        Compressed(make(), "*: topk(fraction=0.1)", "ef21", linear=linear)


@pytest.mark.parametrize("wrapped", [False, True])
def test_the_metrics_function_sees_every_reply_once_a_round(wrapped: bool) -> None:
    calls: list[list[float]] = []

    def aggregate_metrics(records: list[object], key: str) -> MetricRecord:
        assert key == "num-examples"
        calls.append([r["metrics"][key] for r in records])
        return MetricRecord({"seen": len(records)})

    inner = FedAvg(train_metrics_aggr_fn=aggregate_metrics)
    strategy = Compressed(Delegating(inner) if wrapped else inner, linear=True, seed=0)
    result = train(strategy, arrays=initial_arrays(buffers=True), num_rounds=3)
    assert calls == [[10, 20, 30, 40]] * 3
    assert result.train_metrics_clientapp[3]["seen"] == 4
    assert inner.train_metrics_aggr_fn is aggregate_metrics
