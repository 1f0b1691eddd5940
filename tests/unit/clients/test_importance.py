"""How the mod computes, refreshes and stores the weights of importance compressors.

The local loss is quadratic, with a known optimum for each parameter.
"""

import time
from collections.abc import Callable, Mapping
from typing import Any

import numpy as np
import pytest
import torch
from flwr.app import (
    Array,
    ArrayRecord,
    ConfigRecord,
    Context,
    Message,
    MetricRecord,
    RecordDict,
)
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg
from torch import Tensor

from fl_lowrank import ModelCodec
from fl_lowrank.clients import CompressionMod
from fl_lowrank.clients.storage import default
from fl_lowrank.errors import ProtocolError
from fl_lowrank.feedback_state.client import ClientState
from fl_lowrank.flower.internals import ClientAppCallable
from fl_lowrank.model.codec import layout_of
from fl_lowrank.plan.rules import Mode
from fl_lowrank.strategies import Compressed
from fl_lowrank.strategies.incoming.matching import refusal_to_error
from fl_lowrank.tools.testing import LoopbackGrid
from fl_lowrank.tools.testing.transport import (
    acting_as_client,
    become_server,
    set_metadata,
)
from fl_lowrank.wire.requests import EVALUATE, REQUEST_KEY, TRAIN, Reply, Request
from tests.support.client_states import to_bytes
from tests.support.small_runs import logged, partition_of, quadratic_app, train

NODE, RUN, EXAMPLES, SCALE = 7, 1, 10, 0.5
FACTOR = EXAMPLES / SCALE
#: The signs alternate, also after a step, since runs of positive entries are corrected.
SIGNS = np.resize(np.float32([1, -1]), 40)
BEFORE = {
    "w": (SIGNS * np.linspace(2.5, 3, 40, dtype=np.float32)).reshape(8, 5),
    "b": SIGNS[:6],
    "n.running_mean": np.zeros(3, np.float32),
}
STEP = {
    "w": np.linspace(1, 2, 40, dtype=np.float32).reshape(8, 5),
    "b": np.full(6, 0.25, np.float32),
    "n.running_mean": np.full(3, 9.0, np.float32),
}
LOSSY = layout_of({"w": torch.zeros(8, 5), "b": torch.zeros(6)})
#: The optimal factor for each entry of the step; their mean is 1.
BEST = torch.linspace(0.2, 1.8, 40).reshape(8, 5)
AFTER_STEP = {k: torch.from_numpy(BEFORE[k] + STEP[k]) for k in BEFORE}
MD = "w: md_weighted_greedy(k=10, refresh=3, steps=120); b: f16()"
Tensors = dict[str, Tensor]


def quadratic(p: Mapping[str, Tensor]) -> Tensors:
    best = torch.from_numpy(BEFORE["w"]) + BEST * torch.from_numpy(STEP["w"])
    return {"w": p["w"] - best, "b": p["b"] - p["b"]}


def factors(at: Tensors) -> Tensor:
    """Return the factors by which the step was multiplied to reach ``at``."""
    return (at["w"] - torch.from_numpy(BEFORE["w"])) / torch.from_numpy(STEP["w"])


class Client:
    """An app behind the mod, which records where its gradient is evaluated."""

    def __init__(self, gradient: Callable[..., Tensors] | None = quadratic) -> None:
        self.context = Context(RUN, NODE, {"partition-id": 3}, RecordDict(), {})
        self.function = gradient
        self.gradient_points: list[Tensors] = []
        self.trained = self.seq = 0
        self.metrics = {"metrics": MetricRecord({"num-examples": EXAMPLES})}

    def gradient(self, p: Tensors, message: Message, context: Context) -> Tensors:
        assert context is self.context
        assert message.content["config"]["lr"] == 0.5
        assert REQUEST_KEY not in message.content["config"]
        self.gradient_points.append({k: v.clone() for k, v in p.items()})
        assert self.function is not None
        found = self.function(p)
        p["n.running_mean"] += 1.0  # as a normalisation layer does
        return found

    def app(self, message: Message, context: Context) -> Message:
        del context
        self.trained += 1
        arrays = {k: Array(v + STEP[k]) for k, v in BEFORE.items()}
        content = {"arrays": ArrayRecord(arrays), **self.metrics}
        return Message(RecordDict(content), reply_to=message)

    def serve(
        self, codec: str = MD, feedback: str = "plain", applied: int = 0,
        purpose: int = TRAIN, **kwargs: Any,
    ) -> Message:  # fmt: skip
        self.seq += 1
        request = Request(
            purpose=purpose,
            run_id=bytes(16),
            generation=1,
            request_id=(1, self.seq),
            applied=applied,
            seed=5,
            learning_rate=SCALE,
            deadline=time.time() + 100.0,
            codec=codec,
            feedback=feedback,
            **kwargs,
        )
        become_server(RUN)
        config = ConfigRecord({"lr": 0.5, REQUEST_KEY: request.pack()})
        arrays = ArrayRecord({k: Array(v) for k, v in BEFORE.items()})
        message = Message(
            RecordDict({"arrays": arrays, "config": config}), NODE, "train"
        )
        set_metadata(message, message_id="m")
        function = None if self.function is None else self.gradient
        with acting_as_client(RUN, NODE):
            reply = CompressionMod(gradient=function)(message, self.context, self.app)
        return refusal_to_error(reply)

    @property
    def memory(self) -> ClientState:
        found = default.load_from_context(self.context)
        assert found is not None
        return found


def reply_in(answer: Message) -> Reply:
    assert not answer.has_error(), answer.error.reason
    (array,) = answer.content["arrays"].values()
    return Reply.unpack(array.data)


def num_gradients(answer: Message) -> int:
    return int(answer.content["metrics"]["extra-gradients"])


def test_exact_array_needs_no_importance_weights() -> None:
    class Pruning(Client):
        def app(self, message: Message, context: Context) -> Message:
            reply = super().app(message, context)
            pruned = np.triu(reply.content["arrays"]["w"].numpy())
            reply.content["arrays"]["w"] = Array(pruned)
            return reply

    client = Pruning()
    uplink = "md_weighted_greedy(k=3, steps=9)"
    answer = client.serve(uplink)
    assert reply_in(answer).manifest.plans["w"].mode is Mode.EXACT
    assert "w/weights" not in client.memory.state


def test_the_weights_are_the_best_factors_of_the_step() -> None:
    client = Client()
    answer = client.serve()
    weights = client.memory.state["w/weights"]
    torch.testing.assert_close(weights, BEST.reshape(-1), rtol=0.0, atol=2e-3)
    assert num_gradients(answer) == len(client.gradient_points) == 120
    assert client.trained == 1
    update = FACTOR * torch.from_numpy(STEP["w"])
    found = ModelCodec.decode(reply_in(answer).lossy, LOSSY)["w"]
    product = (weights.reshape(8, 5) * update).reshape(-1)
    chosen = product.topk(10).indices
    expected = torch.zeros(40)
    expected[chosen] = (product / weights[chosen].mean())[chosen]
    torch.testing.assert_close(found.reshape(-1), expected)


def test_gradient_is_evaluated_after_the_full_step() -> None:
    """Weights start at 1, and the other arrays have their trained values."""
    client = Client()
    client.serve()
    for name, value in AFTER_STEP.items():
        torch.testing.assert_close(client.gradient_points[0][name], value)
    for at in client.gradient_points:
        torch.testing.assert_close(at["b"], AFTER_STEP["b"])
        torch.testing.assert_close(at["n.running_mean"], AFTER_STEP["n.running_mean"])
        assert float(factors(at).mean()) == pytest.approx(1.0, abs=1e-5)


def test_statistics_are_sent_as_they_were_trained() -> None:
    answer = Client().serve()
    exact = layout_of({"n.running_mean": torch.zeros(3)})
    sent = ModelCodec.decode(reply_in(answer).exact, exact)["n.running_mean"]
    assert torch.equal(sent, AFTER_STEP["n.running_mean"])


def test_weights_are_refreshed_periodically_with_a_warm_start() -> None:
    client = Client()
    assert [num_gradients(client.serve()) for _ in range(3)] == [120, 0, 0]
    before = client.memory.state["w/weights"].reshape(8, 5)
    assert num_gradients(client.serve()) > 0
    torch.testing.assert_close(factors(client.gradient_points[120]), before)
    assert [num_gradients(client.serve()) for _ in range(2)] == [0, 0]


def test_with_error_feedback_the_step_includes_the_residual() -> None:
    client = Client()
    codec = "w: md_greedy(k=10, refresh=1, steps=2); b: f16()"
    reply = reply_in(client.serve(codec, "ef"))
    client.gradient_points.clear()
    reply = reply_in(client.serve(codec, "ef", applied=reply.update_id))
    assert float(client.memory.state["w/weights"].std()) > 0.01
    sent = ModelCodec.decode(reply.lossy, LOSSY)["w"]
    both = (client.memory.tensors["w"] + sent) / FACTOR
    left_out = torch.isclose(both, torch.from_numpy(2 * STEP["w"]))
    assert int(left_out.sum()) == 30
    weights = (client.gradient_points[0]["w"] - torch.from_numpy(BEFORE["w"])) / both
    assert float(weights.mean()) == pytest.approx(1.0, abs=1e-5)


def test_with_ef21_the_step_starts_from_the_shared_vector() -> None:
    """The shared vector and the difference to be compressed add up to the update."""
    client = Client()
    codec = "w: md_greedy(k=10, refresh=1, steps=2); b: topk(k=2)"
    reply = reply_in(client.serve(codec, "ef21"))
    client.gradient_points.clear()
    client.serve(codec, "ef21", applied=reply.update_id)
    memory = client.memory.tensors
    assert int((memory["w"] != 0).sum()) == 10
    torch.testing.assert_close(client.gradient_points[0]["b"], AFTER_STEP["b"])
    first = client.gradient_points[0]["w"]
    known = memory["w"] / FACTOR
    rest = torch.from_numpy(STEP["w"]) - known
    start = (first - torch.from_numpy(BEFORE["w"]) - known) / rest
    nonzero = rest.abs() > 1e-3
    assert int(nonzero.sum()) == 30
    assert float(start[nonzero].min()) > 0.0


def test_missing_gradient_function_gives_an_error_reply_with_advice() -> None:
    client = Client(gradient=None)
    answer = client.serve()
    assert answer.has_error()
    assert "'w' is compressed with importance weights" in answer.error.reason
    assert "CompressionMod(gradient=fn)" in answer.error.reason
    assert client.trained == 0
    assert default.load_from_context(client.context) is None
    assert not client.serve("topk(k=3)").has_error()
    assert not client.serve(purpose=EVALUATE).has_error()


@pytest.mark.parametrize(
    ("bad", "reason"),
    [
        (lambda p: {"0": p["w"]}, "names ['w', 'b', 'n.running_mean'], found ['0']"),
        (lambda p: None, "found a NoneType"),
        (lambda p: p["v"], "function for importance weights raised KeyError: 'v'"),
        (lambda p: {"w": p["w"].T}, r"shape (8, 5) for 'w', found (5, 8)"),
        (lambda p: {"w": p["w"] / 0.0}, "NaN or infinity"),
    ],
)
def test_invalid_gradient_leaves_the_state_unchanged(
    bad: Callable[..., Tensors], reason: str
) -> None:
    client = Client()
    codec = MD.replace("refresh=3", "refresh=1")
    reply = reply_in(client.serve(codec, "ef"))
    before = to_bytes(client.memory)
    client.function = bad
    answer = client.serve(codec, "ef", applied=reply.update_id)
    assert answer.has_error()
    assert reason in answer.error.reason
    assert to_bytes(client.memory) == before
    client.function = quadratic
    assert not client.serve(codec, "ef", applied=reply.update_id).has_error()


@pytest.mark.parametrize("rest", [{}, {"w": None}])
def test_array_without_a_gradient_returns_to_unit_weights(rest: Tensors) -> None:
    client = Client()
    codec = MD.replace("refresh=3", "refresh=1")
    client.serve(codec)
    client.function = lambda p: {"b": p["b"], **rest}
    assert num_gradients(client.serve(codec)) == 1
    assert torch.equal(client.memory.state["w/weights"], torch.ones(40))


def test_gradient_function_gets_the_arrays_in_the_order_of_the_model() -> None:
    client = Client()
    client.serve()
    assert all(list(at) == list(BEFORE) for at in client.gradient_points)


def test_state_reset_discards_importance_weights() -> None:
    """The server acknowledges an unknown update, which resets the state."""
    client = Client()
    client.serve(feedback="ef")
    client.serve(feedback="ef", applied=12345)
    torch.testing.assert_close(factors(client.gradient_points[120]), torch.ones(8, 5))


@pytest.mark.parametrize("names", [[], ["loss", "metrics"]])
def test_mod_adds_no_metric_record(names: list[str]) -> None:
    client = Client()
    client.metrics = {name: MetricRecord() for name in names}
    # A custom strategy may not need the number of examples.
    answer = client.serve(needs_individual_update=True, weight=1.0)
    assert reply_in(answer).lossy
    assert [*answer.content.metric_records] == names


def test_other_compressors_neither_evaluate_nor_report_gradients() -> None:
    client = Client()
    answer = client.serve("topk(k=3) >> natural()")
    assert "extra-gradients" not in answer.content["metrics"]
    assert client.gradient_points == []


def test_weights_work_with_chained_compressors_and_several_arrays() -> None:
    client = Client()
    codec = (
        "w: shrunk(inner=md_stochastic(k=9, steps=6)); b: md_greedy(k=2) >> natural()"
    )
    assert (
        num_gradients(client.serve(codec)) == 10
    )  # shared: the maximum over all arrays
    state = client.memory.state
    assert state["w/weights"].shape == (40,)
    assert torch.equal(state["b/outer.weights"], torch.ones(6))  # its gradient is 0
    assert float(state["w/weights"].std()) > 0.1


def gradient_of_partition(
    p: Tensors, message: Message, context: Context
) -> Mapping[str, Tensor]:
    del message
    if partition_of(context) == 0:
        return {}
    return {"w": p["w"] - partition_of(context)}


def test_a_federation_learns_and_counts_its_gradients() -> None:
    strategy = Compressed(
        FedAvg(), "*: md_weighted_greedy(fraction=0.3, refresh=2, steps=4)", seed=0
    )
    app = quadratic_app([CompressionMod(gradient=gradient_of_partition)])
    with logged() as lines:
        result = train(strategy, app, num_rounds=3)
    assert sum("names ['w'], found []" in line for line in lines) == 3  # client 0
    rows = strategy.ledger.rounds()
    assert [row["num_replies"] for row in rows] == [3, 3, 3]
    assert [row["extra_gradients"] for row in rows] == [12, 0, 12]
    for row in rows:
        metrics = result.train_metrics_clientapp[int(row["round"])]
        assert metrics["extra_gradients"] == row["extra_gradients"]
        assert metrics["extra-gradients"] == row["extra_gradients"] / 3


def test_run_fails_with_advice_only_if_no_client_has_a_gradient() -> None:
    def mod_with_some_gradients(
        message: Message, context: Context, call_next: ClientAppCallable
    ) -> Message:
        has_gradient = partition_of(context) > 0
        mod = CompressionMod(gradient=gradient_of_partition if has_gradient else None)
        return mod(message, context, call_next)

    uplink = "*: md_greedy(k=3) >> natural()"
    strategy = Compressed(FedAvg(), uplink, seed=0)
    train(strategy, quadratic_app([mod_with_some_gradients]), num_rounds=2)
    assert [row["num_replies"] for row in strategy.ledger.rounds()] == [3, 3]

    def run_app(app: ClientApp) -> None:
        train(
            Compressed(FedAvg(), uplink, seed=0),
            grid=LoopbackGrid(app, 2),
            num_rounds=4,
        )

    with pytest.raises(ProtocolError, match=r"write CompressionMod\(gradient=fn\)"):
        run_app(quadratic_app())
