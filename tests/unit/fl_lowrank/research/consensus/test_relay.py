"""Tests for relay messages, model rows, client state and reply validation."""

from dataclasses import replace

import pytest
import torch

from fl_lowrank import rng
from fl_lowrank.errors import CompressionError, InputError, ProtocolError, WireError
from fl_lowrank.model.codec import ModelCodec
from fl_lowrank.research import topology
from fl_lowrank.research.consensus import (
    Averaging,
    Relay,
    RelayMessage,
    Rows,
    client_state,
)
from fl_lowrank.research.consensus.metrics import average, consensus_distance
from fl_lowrank.research.consensus.relay_message import lossless_bytes
from fl_lowrank.research.mixing.weights import metropolis
from fl_lowrank.wire.payloads import layout_of
from fl_lowrank.wire.requests import TRAIN, Reply

MODEL = {
    "conv.weight": rng.stream(1).normal(3, 4),
    "norm.weight": torch.ones(3, dtype=torch.float16),
    "norm.running_mean": torch.zeros(3),
    "norm.running_var": torch.ones(3),
    "norm.num_batches_tracked": torch.tensor(7),
    "mask": torch.tensor([True, False]),
}
ROWS = Rows(layout_of(MODEL))
MIXING = metropolis(topology.cycle(3))


def test_a_row_is_parameters_then_statistics() -> None:
    assert list(ROWS.mixed) == [
        *("conv.weight", "norm.weight", "norm.running_mean", "norm.running_var")
    ]
    assert (ROWS.num_parameters, ROWS.size, ROWS.dtype) == (15, 21, torch.float32)
    row = ROWS.join(MODEL)
    assert row.shape == (21,)
    for name, tensor in ROWS.cut(row).items():
        assert torch.equal(tensor, MODEL[name].float())
    double = Rows(layout_of({"a": torch.zeros(2).double(), "b": torch.zeros(1)}))
    assert double.dtype == torch.float64
    exactly = Rows(layout_of(MODEL), ["conv*"])
    assert next(iter(exactly.statistics)) == "conv.weight"
    assert Rows({}).join({}).shape == (0,)


def test_relay_message_round_trips() -> None:
    for flow, model in ((b"", b""), (b"flow", b""), (b"flow", b"model")):
        relay_message = RelayMessage(ROWS.layout, flow, model)
        assert RelayMessage.unpack(relay_message.pack()) == relay_message
        assert list(RelayMessage.unpack(relay_message.pack()).layout) == list(MODEL)


def test_corrupted_relay_message_is_rejected() -> None:
    data = RelayMessage(ROWS.layout, b"flow", b"model").pack()
    for cut in range(len(data)):
        with pytest.raises(WireError):
            RelayMessage.unpack(data[:cut])
    for at in range(len(data)):
        with pytest.raises(WireError):
            RelayMessage.unpack(data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :])


def test_rounding_residual_keeps_small_corrections() -> None:
    state = client_state.initialize_state(ROWS, MODEL, tracks=False)
    flow = {n: torch.full(t.shape, 2.0**-34).double() for n, t in ROWS.mixed.items()}
    for _ in range(2**8):
        state = client_state.add_correction(state, flow)
        before = client_state.model_of(ROWS, state)
    moved = before["norm.running_mean"]
    assert torch.equal(moved, torch.full((3,), 2.0**-26))
    after = {**before, "conv.weight": before["conv.weight"] + 1.0}
    trained = client_state.model_of(
        ROWS, client_state.record_training(state, before, after)
    )
    assert torch.equal(trained["conv.weight"], after["conv.weight"])
    later = client_state.record_training(state, before, after)
    gained = later["model/norm.weight"].double() + later["rest/norm.weight"]
    assert gained.tolist() == [1.0 + 2.0**-26] * 3
    for name, tensor in MODEL.items():
        assert trained[name].dtype == tensor.dtype
    assert torch.equal(trained["mask"], MODEL["mask"])


def test_a_correction_during_training_is_preserved() -> None:
    state = client_state.initialize_state(ROWS, MODEL, tracks=False)
    before = client_state.model_of(ROWS, state)
    flow = {n: torch.full(t.shape, 0.1).double() for n, t in ROWS.mixed.items()}
    after = {n: x if x.dtype == torch.bool else x + 2 for n, x in before.items()}
    later = client_state.record_training(
        client_state.add_correction(state, flow), before, after
    )
    for name in ROWS.mixed:
        found = later["model/" + name].double() + later["rest/" + name]
        moved = after[name].double() - before[name].double()
        expected = MODEL[name].double() + flow[name] + moved
        torch.testing.assert_close(found, expected, rtol=1e-10, atol=1e-10)
    assert int(client_state.model_of(ROWS, later)["norm.num_batches_tracked"]) == 9


@pytest.mark.parametrize(
    "changes",
    [
        {"model/conv.weight": torch.zeros(3, 4).double()},  # an older format
        {"rest/conv.weight": torch.zeros(2)},
        {"model/more": torch.zeros(2)},
    ],
)
def test_state_of_another_model_does_not_match_the_layout(
    changes: dict[str, torch.Tensor],
) -> None:
    state = client_state.initialize_state(ROWS, MODEL, tracks=True)
    assert client_state.matches_layout(ROWS, state)
    assert not client_state.matches_layout(ROWS, state | changes)
    assert not client_state.matches_layout(
        ROWS, {n: x for n, x in state.items() if n != "model/mask"}
    )


def test_variances_stay_non_negative() -> None:
    state = client_state.initialize_state(ROWS, MODEL, tracks=False)
    flow = {n: torch.full(t.shape, -5.0).double() for n, t in ROWS.mixed.items()}
    model = client_state.model_of(ROWS, client_state.add_correction(state, flow))
    assert model["norm.running_var"].tolist() == [0.0] * 3
    assert model["norm.running_mean"].tolist() == [-5.0] * 3


def test_integers_that_float64_cannot_hold_are_rejected() -> None:
    rows = Rows(layout_of({"n": torch.tensor([2**60])}))
    with pytest.raises(InputError, match="below 2\\^53 in 'n'"):
        client_state.initialize_state(rows, {"n": torch.tensor([2**60])}, tracks=False)


def make_reply(relay: Relay, vertex: int, **changes: object) -> Reply:
    request, _ = relay.write(vertex, TRAIN, deadline=1e12, codec="identity()")
    state = client_state.initialize_state(relay.rows, MODEL, tracks=False)
    codec = ModelCodec("identity()")
    lossy, exact, _ = client_state.encode_model(
        relay.rows, state, codec, {}, rng.stream(0)
    )
    reply = Reply(
        request.run_id,
        request.generation,
        request.request_id,
        request.applied,
        update_id=5,
        encode_seconds=0.0,
        error_dropped=False,
        lossy=lossy,
        exact=exact,
    )
    return replace(reply, **changes)  # type: ignore[arg-type]


def test_a_reply_is_claimed_once() -> None:
    relay = Relay(Averaging(MIXING, MIXING), MODEL)
    first, newer = make_reply(relay, 0), make_reply(relay, 0)
    with pytest.raises(ProtocolError, match=r"partition-0.*late or a duplicate"):
        relay.claim(0, first.pack())
    assert relay.claim(0, newer.pack()) == newer
    with pytest.raises(ProtocolError, match="late or a duplicate"):
        relay.claim(0, newer.pack())
    with pytest.raises(ProtocolError, match="late or a duplicate"):
        relay.claim(1, make_reply(relay, 0).pack())
    lost = make_reply(relay, 1, base=0)
    assert relay.claim(1, lost.pack()) is None
    assert not relay.clients[1].known


@pytest.mark.parametrize(
    "changes",
    [
        {"lossy": b"x"},
        {"lossy": b""},
        {"exact": b""},
        {"exact": b"more"},
        {"lossy": lossless_bytes({"a": torch.zeros(3)})},
    ],
)
def test_invalid_reply_changes_nothing(changes: dict[str, bytes]) -> None:
    relay = Relay(Averaging(MIXING, MIXING), MODEL)
    reply = make_reply(relay, 0, **changes)
    before, applied = relay.public.clone(), relay.clients[0].applied
    with pytest.raises(CompressionError):
        relay.enter(0, reply)
    assert torch.equal(relay.public, before)
    assert (relay.clients[0].applied, relay.held) == (applied, {})


def test_correction_is_kept_until_a_reply_includes_it() -> None:
    relay = Relay(Averaging(MIXING, MIXING), MODEL)
    for vertex in range(3):
        relay.enter(vertex, make_reply(relay, vertex))
    relay.mix(torch.arange(3))
    correction_id = relay.clients[0].flow_id
    assert correction_id
    with pytest.raises(
        ProtocolError, match=f"expected correction {correction_id}, found 1"
    ):
        relay.enter(0, make_reply(relay, 0, generation=1))
    assert relay.clients[0].flow is not None
    relay.enter(0, make_reply(relay, 0))
    assert relay.clients[0].flow is None


def test_average_and_consensus_distance() -> None:
    models = [MODEL, {**MODEL, "conv.weight": MODEL["conv.weight"] + 2.0}]
    mean = average(models)
    torch.testing.assert_close(mean["conv.weight"], MODEL["conv.weight"] + 1.0)
    assert mean["norm.num_batches_tracked"].dtype == torch.int64
    assert int(mean["norm.num_batches_tracked"]) == 7
    norm = float(torch.cat([mean["conv.weight"].reshape(-1), torch.ones(3)]).norm())
    found = consensus_distance(ROWS, models, mean)
    assert found == pytest.approx(12**0.5 / norm, rel=1e-6)
    zeros = {"a": torch.zeros(2)}
    assert consensus_distance(Rows(layout_of(zeros)), [zeros], zeros) == 0.0
