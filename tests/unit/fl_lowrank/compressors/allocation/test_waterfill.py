"""Tests of `Waterfill`: size and error targets, with one step for all tensors."""

import math
import re

import pytest
import torch
from torch import Tensor

import fl_lowrank as fll
from fl_lowrank import Waterfill
from fl_lowrank.compressors.allocation import joint_quantizer
from fl_lowrank.compressors.allocation.joint_quantizer import JointQuantizer
from fl_lowrank.errors import InputError, SettingError
from fl_lowrank.model.codec import ModelCodec, layout_of
from fl_lowrank.model.compressed_sum import UpdateSum
from fl_lowrank.numerics.entries import true_indices
from fl_lowrank.tools import checks
from fl_lowrank.types import Payload, State
from tests.support.compressing import error, send
from tests.support.update_sums import parse_update

RNG = fll.rng.stream(0, "waterfill")


def low_rank(m: int, n: int, rank: int, key: int = 0) -> Tensor:
    """Return a low-rank matrix with decaying singular values, plus noise."""
    draw = fll.rng.stream(90, key)
    left, right = draw.child("l").normal(m, rank), draw.child("r").normal(rank, n)
    falling = torch.arange(1.0, rank + 1.0) ** -0.5
    return (left * falling) @ right + 0.1 * draw.child("noise").normal(m, n)


def model(key: int = 0) -> dict[str, Tensor]:
    """Return the update of a small network in which one layer has barely changed."""
    draw = fll.rng.stream(91, key)
    return {
        "conv.weight": low_rank(32, 75, 3, key).reshape(32, 3, 5, 5),
        "conv.bias": draw.child("bias").normal(32),
        "steps": torch.tensor(7),
        "dense.weight": low_rank(200, 300, 4, key),
        "head.weight": 1e-4 * draw.child("head").normal(10, 200),
    }


def ranks(payload: Payload) -> list[int]:
    if "first" in payload.fields:
        payload = payload.fields["first"].value
    return payload.tensor("matrices").view(-1, 4)[:, 3].tolist()


@pytest.mark.parametrize("ratio", [0.01, 0.05, 0.3])
def test_messages_meet_the_size_target(ratio: float) -> None:
    for x in (low_rank(200, 300, 4), RNG.normal(60_000), RNG.normal(250, 240) ** 5):
        payload, state = Waterfill(ratio=ratio).encode(x, {}, RNG)
        size, limit = len(fll.pack(payload)), ratio * x.nbytes
        assert 0.9 * limit < size <= limit
        # The second search starts from the step of the first message.
        again, _ = Waterfill(ratio=ratio).encode(2.0 * x, state, RNG)
        assert 0.9 * limit < len(fll.pack(again)) <= limit


def test_a_given_step_sends_tiny_matrices_without_factors() -> None:
    """Either of the small matrices would be tiny, but both together are not."""
    tensors = [low_rank(200, 300, 4), low_rank(30, 50, 2), low_rank(20, 50, 2)]

    def list_factorized(compressor: Waterfill) -> list[list[int]]:
        payload, _ = compressor.encode_all(tensors, compressor.init(()), RNG)
        whole = torch.cat([x.flatten() for x in tensors])
        assert (fll.decode(payload) - whole).square().mean() < 0.2
        return payload.tensor("matrices").view(-1, 4)[:, 1:3].tolist()

    assert list_factorized(Waterfill(step=1.0)) == [[200, 300], [30, 50]]
    assert list_factorized(Waterfill(nmse=0.02)) == [[200, 300], [30, 50], [20, 50]]


def test_low_rank_plus_noise_meets_the_size_target() -> None:
    """The noise has a flat spectrum, so a few components predict the size badly."""
    x = RNG.child("l").normal(3072, 8) @ RNG.child("r").normal(8, 768)
    x += 0.1 * RNG.child("noise").normal(3072, 768)
    payload, state = Waterfill(ratio=0.01).encode(x, {}, RNG)
    again, _ = Waterfill(ratio=0.01).encode(x, state, RNG)
    for found in (payload, again):
        assert 0.9 * 0.01 * x.nbytes < len(fll.pack(found)) <= 0.01 * x.nbytes


@pytest.mark.parametrize("seed", range(6))
def test_shard_of_exactly_low_rank_is_encoded_without_a_warning(seed: int) -> None:
    """Rounding can make the energy outside the components negative."""
    draw = fll.rng.stream(seed, "x")
    x = 0.01 * draw.child("l").normal(300, 2) @ draw.child("r").normal(2, 300)
    quantizer = JointQuantizer([x])
    payload, _ = Waterfill(ratio=0.05).encode_with(quantizer, {})
    assert error(x, fll.decode(payload)) < 1e-9


def test_residual_of_a_wide_matrix_is_sent_entrywise() -> None:
    """Low-rank factors alone would lose half of the noise, or need a very high rank."""
    draw = RNG.child("wide")
    x = draw.child("l").normal(1100, 8) @ draw.child("r").normal(8, 2048)
    update = {"wide": x + draw.child("noise").normal(1100, 2048), "b": x[0].clone()}
    layout, codec = layout_of(update), ModelCodec(Waterfill(ratio=0.05))
    encoded = codec.encode(update, {}, RNG)
    data, state = encoded
    size = sum(t.nbytes for t in update.values())
    assert 0.9 * 0.05 * size < len(data) <= 0.051 * size
    decoded = ModelCodec.decode(data, layout)
    joint = [torch.cat([t.view(-1) for t in ts.values()]) for ts in (update, decoded)]
    assert error(*joint) < 0.05
    assert encoded.measure_shared_nmse() == pytest.approx(error(*joint), rel=0.02)
    alone = ModelCodec.decode(data, layout, alone=True)
    total = UpdateSum(layout)
    total.add_update("a", parse_update(total, data), 2.0)
    for name, found in total.finalize()[0].items():
        assert error(decoded[name], alone[name]) < 1e-10
        assert error(2.0 * decoded[name], found) < 1e-10
    step = float(state["wide/step"])
    fixed_step = ModelCodec(Waterfill(ratio=0.05), told=Waterfill(step=step))
    again, _ = fixed_step.encode(update, {}, RNG)
    assert len(again) == pytest.approx(len(data), rel=0.1)


def test_most_limits_the_bytes_spent_on_a_small_nmse() -> None:
    """The limit yields if the NMSE would exceed 0.5; a high limit is not reached."""
    x = RNG.child("most").normal(20_000)
    found = {}
    for most in (1000, 8000, 50_000):
        compressor = Waterfill(ratio=0.01, nmse=0.001, most=most)
        payload, _ = compressor.encode(x, {}, RNG)
        found[most] = len(fll.pack(payload)), error(x, fll.decode(payload))
    assert found[1000][0] > 1500
    assert 0.4 < found[1000][1] <= 0.5
    assert 0.9 * 8000 < found[8000][0] <= 8000
    assert 0.0005 < found[50_000][1] <= 0.001


@pytest.fixture
def candidate_steps(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """Record the step of each candidate message; each costs a pass over the model."""
    steps, payload = list[float](), JointQuantizer.quantize

    def record(self: JointQuantizer, step: float):
        steps.append(step)
        return payload(self, step)

    monkeypatch.setattr(JointQuantizer, "quantize", record)
    return steps


def test_step_search_encodes_few_messages(candidate_steps: list[float]) -> None:
    for x in (low_rank(200, 300, 4), RNG.normal(60_000), RNG.normal(250, 240) ** 5):
        candidate_steps.clear()
        Waterfill(ratio=0.05).encode(x, {}, RNG)
        assert len(candidate_steps) <= 4


def test_step_search_ends_at_once_for_a_small_update(
    candidate_steps: list[float],
) -> None:
    """The update has rank 2, apart from rounding errors."""
    model = RNG.child("model").normal(60, 50)
    x = model + RNG.child("left").normal(60, 2) @ RNG.child("right").normal(2, 50)
    x -= model
    found, _ = Waterfill(ratio=0.02).encode(x, {}, RNG)
    assert len(fll.pack(found)) < 700  # the limit is 1000 bytes
    assert error(x, fll.decode(found)) < 1e-9
    assert len(candidate_steps) <= 2


def test_sparse_updates_meet_the_size_target() -> None:
    """The size jumps at the step that is fine enough to encode rounding errors."""
    x = RNG.normal(128, 784) * (
        RNG.child("chosen").uniform(128 * 784).view(128, 784) < 0.02
    )
    payload, _ = Waterfill(ratio=0.01).encode(x, {}, RNG)
    assert 0.9 * 0.01 * x.nbytes < len(fll.pack(payload)) <= 0.01 * x.nbytes
    assert error(x, fll.decode(payload)) < 0.001


def test_factor_precision_follows_the_step() -> None:
    left, right = RNG.child("l").normal(300, 5), RNG.child("r").normal(5, 200)
    x = left.to(torch.float64) @ right.to(torch.float64)
    payload, _ = Waterfill(step=float(x.abs().max()) * 2.0**-23).encode(x, {}, RNG)
    assert ranks(payload) == [5]  # rounding errors add no components
    assert error(x, fll.decode(payload)) < 2.0**-40


def test_low_rank_matrices_are_sent_as_factors() -> None:
    x = low_rank(200, 300, 4)
    payload, _ = Waterfill(ratio=0.005).encode(x, {}, RNG)
    assert ranks(payload) == [4]
    found = error(x, fll.decode(payload))
    size = len(fll.pack(payload))
    factors = (f"rsvd(rank=4) >> ecsq(nmse={0.001 * 1.2**i:.5f})" for i in range(25))
    fits = [
        error(x, send(text, x))
        for text in factors
        if len(fll.pack(fll.parse(text).encode(x, {}, RNG)[0])) <= size
    ]
    assert found < 1.1 * min(fits)
    assert found < 0.05 < 0.5 < error(x, send(f'budget({size}, method="topk")', x))


def test_low_rank_is_detected_despite_zero_columns() -> None:
    """Zero columns occur if the previous layer has inactive features."""
    x = low_rank(512, 512, 4)
    x[:, ::128] = 0.0
    payload, _ = Waterfill(step=float(x.std())).encode(x, {}, RNG)
    assert ranks(payload) == [4]


def test_sparse_matrices_are_sent_entrywise() -> None:
    x = torch.zeros(300, 400)
    x.view(-1)[:: 12_345 // 10] = 1.0 + RNG.uniform(98)
    payload, _ = Waterfill(ratio=0.002).encode(x, {}, RNG)
    assert ranks(payload) == []
    assert error(x, fll.decode(payload)) < 0.02


def test_shared_step_allocates_bytes_to_large_updates() -> None:
    """With a shared step, a layer with a negligible update gets no bytes."""
    update = model()
    data, _ = ModelCodec(Waterfill(ratio=0.05)).encode(update, {}, RNG)
    decoded = ModelCodec.decode(data, layout_of(update))
    assert len(data) < 0.051 * sum(x.nbytes for x in update.values()) + 20
    assert torch.equal(decoded["steps"], update["steps"])
    assert not decoded["head.weight"].any()
    # The small entries of the matrices set the scale of all levels, at 0.9 steps.
    assert error(update["conv.bias"], decoded["conv.bias"]) < 0.021
    assert error(update["dense.weight"], decoded["dense.weight"]) < 0.05


def test_size_target_holds_while_tracking_a_model_for_many_rounds() -> None:
    """The residual has full rank, so the size is not monotonic in the step."""
    model, reference = torch.zeros(2, 160, 400)
    codec, sizes = Waterfill(bytes=2560), []
    state = codec.init((160, 400))
    for round_ in range(40):
        draw = fll.rng.stream(92, round_)
        delta = draw.child("l").normal(160, 8) @ draw.child("r").normal(8, 400) / 3.0
        delta += draw.child("noise").normal(160, 400)
        model += 0.5 * (1.01 + math.cos(math.pi * round_ / 40)) * delta
        payload, state = codec.encode(model - reference, state, RNG)
        data = fll.pack(payload)
        reference += fll.decode(fll.unpack(data))
        sizes.append(len(data))
    assert 0.6 * 2560 < min(sizes) <= max(sizes) <= 2560
    assert error(model, reference) < 0.01


def test_fast_inexact_decoding_is_close_to_exact_decoding() -> None:
    update = model()
    for compressor in (Waterfill(ratio=0.05), fll.Svd(rank=2), fll.TopK(k=30)):
        data, _ = ModelCodec(compressor).encode(update, {}, RNG)
        decoded = ModelCodec.decode(data, layout_of(update))
        alone = ModelCodec.decode(data, layout_of(update), alone=True)
        for name, x in decoded.items():
            assert alone[name].dtype == x.dtype
            assert torch.allclose(alone[name], x, rtol=1e-4, atol=1e-5)


def test_message_size_follows_update_size_with_a_shared_step() -> None:
    codec = ModelCodec(Waterfill(step=0.2))
    sizes = [
        len(codec.encode({k: s * x for k, x in model().items()}, {}, RNG)[0])
        for s in (1.0, 0.1, 0.001)
    ]
    assert sizes[0] > 3 * sizes[1] > 3 * sizes[2]


def test_relative_steps_treat_tensors_of_any_scale_alike() -> None:
    update = {
        name: scale * x
        for (name, x), scale in zip(
            model().items(), (1e-12, 1.0, 1, 1e9, 1.0), strict=True
        )
    }
    codec = ModelCodec(Waterfill(relative=0.7))
    data, _ = codec.encode(update, {}, RNG)
    decoded = ModelCodec.decode(data, layout_of(update))
    errors = {n: error(x, decoded[n]) for n, x in update.items() if x.dim()}
    assert max(errors.values()) < 0.06, errors
    # The same holds when the update is accumulated without decoding.
    total = UpdateSum(layout_of(update))
    total.add_update("a", parse_update(total, data), 2.0)
    for name, x in total.finalize()[0].items():
        assert error(2.0 * decoded[name], x) < 1e-10


@pytest.mark.parametrize("nmse", [0.001, 0.05, 0.3])
def test_messages_meet_the_error_target(nmse: float) -> None:
    for x in (low_rank(200, 300, 4), RNG.normal(60_000), RNG.normal(250, 240) ** 5):
        payload, state = Waterfill(nmse=nmse).encode(x, {}, RNG)
        assert 0.6 * nmse < error(x, fll.decode(payload)) <= nmse
        again, _ = Waterfill(nmse=nmse).encode(2.0 * x, state, RNG)
        assert 0.6 * nmse < error(2.0 * x, fll.decode(again)) <= nmse


def test_finer_step_wins_between_size_and_error_targets() -> None:
    x = low_rank(200, 300, 4)
    by_size = send("waterfill(ratio=0.01)", x)
    assert 0.001 < error(x, by_size) < 0.01
    assert torch.equal(send("waterfill(ratio=0.01, nmse=0.1)", x), by_size)
    # A nearby error target enters the interpolation by which the step is found.
    with_both = error(x, send("waterfill(ratio=0.01, nmse=0.01)", x))
    assert with_both == pytest.approx(error(x, by_size), rel=0.01)
    assert error(x, send("waterfill(ratio=0.01, nmse=0.001)", x)) <= 0.001


@pytest.mark.parametrize(
    "shape", [(1_000_000, 3), pytest.param((3, 1_000_000), id="three rows")]
)
def test_the_encoder_knows_its_error_on_long_matrices(shape: tuple[int, int]) -> None:
    x = RNG.normal(shape[0], 1) @ RNG.child(1).normal(1, shape[1])
    x = x / x.std() + 0.045 * RNG.child(2).normal(*shape)
    payload, believed = JointQuantizer([x], 0.22).quantize(0.22)
    assert ranks(payload) == [1]
    assert believed == pytest.approx(error(x, fll.decode(payload)), rel=0.001)


def test_a_coarser_step_sends_less() -> None:
    """If components of a flat spectrum were missed, a finer step could send less."""
    x = low_rank(128, 512, 60) + 0.3 * RNG.normal(128, 512)
    found = []
    for step in (0.6, 0.8, 1.0, 1.2, 1.4, 1.7, 2.0):
        payload, _ = Waterfill(overall=step).encode(x, {}, RNG)
        found.append((len(fll.pack(payload)), -error(x, fll.decode(payload))))
    assert found == sorted(found, reverse=True)


@pytest.mark.parametrize(
    "compressor", [Waterfill(step=0.7), Waterfill(overall=0.7), Waterfill(nmse=0.1)]
)
def test_waterfill_satisfies_the_compressor_contract(compressor: Waterfill) -> None:
    by_step = [checks.check_scaling_equivariant] if compressor.step else []
    checks.check_all(compressor, dtypes=[torch.float32], except_laws=by_step)


def test_non_finite_entry_error_names_its_tensor() -> None:
    update = model()
    update["dense.weight"][3, 4] = torch.nan
    with pytest.raises(InputError, match=r"'dense\.weight'.* 1 NaN"):
        ModelCodec(Waterfill(ratio=0.01)).encode(update, {}, RNG)


@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16, torch.float64])
def test_waterfill_supports_other_dtypes(dtype: torch.dtype) -> None:
    x = low_rank(80, 90, 2).to(dtype)
    y = send(Waterfill(step=0.3), x)
    assert y.dtype == dtype
    assert error(x, y) < 0.03


@pytest.mark.parametrize(
    ("dtype", "scale"), [(torch.float16, 5e3), (torch.float64, 1e300)]
)
def test_waterfill_handles_values_near_the_dtype_maximum(
    dtype: torch.dtype, scale: float
) -> None:
    x = (scale * low_rank(80, 90, 2).to(torch.float64)).to(dtype)
    for settings in ({"nmse": 0.1}, {"ratio": 0.05}, {"bytes": 900, "overall": 1.0}):
        y = send(Waterfill(**settings), x)
        assert error(x / scale, y / scale) <= 0.1


def test_small_tensors_are_searched_together(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each search synchronizes a GPU, and LoRA adapters are hundreds of matrices."""
    searched = list[int]()

    def record(x: Tensor) -> Tensor:
        searched.append(x.numel())
        return true_indices(x)

    monkeypatch.setattr(joint_quantizer, "true_indices", record)
    update = {str(i): RNG.child(i).normal(24, 24) for i in range(50)}
    update["low"] = low_rank(80, 90, 2)
    ModelCodec(Waterfill(overall=1.0)).encode(update, {}, RNG)
    assert len(searched) <= 2


@pytest.mark.parametrize(
    ("settings", "hint"),
    [
        ({}, "found none; write waterfill(ratio=0.01)"),
        ({"nmse": 0.1, "step": 1.0}, "found step=1.0 and nmse=0.1"),
        ({"nmse": 1.0}, "in [1e-06, 1), found 1.0; write nmse=0.1"),
        ({"ratio": 0.1, "step": 1.0}, "found ratio=0.1 and step=1.0"),
        ({"ratio": 100}, "write ratio=0.01"),
        ({"ratio": 0.0}, "in (0, 1], found 0.0"),
        ({"bytes": 0}, "in [1, 2^62]"),
        ({"most": 1000}, "write waterfill(ratio=0.01, nmse=0.1, most=7000)"),
        ({"ratio": 0.01, "most": 7000}, "most requires nmse, and ratio or bytes"),
        ({"step": -1.0}, "above 0"),
        ({"step": float("inf")}, "above 0"),
    ],
)
def test_invalid_settings_are_rejected(settings: State, hint: str) -> None:
    with pytest.raises(SettingError, match=re.escape(hint)):
        Waterfill(**settings)


def test_decoding_does_not_depend_on_the_number_of_threads() -> None:
    """Both ends of a downlink must decode the same bits, on different machines."""
    x, compressor = low_rank(10, 128, 3), Waterfill(ratio=0.1)
    payload, _ = compressor.encode(x, compressor.init(x.shape), fll.rng.stream(1))
    assert payload.tensor("matrices").numel()
    try:
        decoded = []
        for threads in (1, 2):
            torch.set_num_threads(threads)
            decoded.append(fll.decode(payload))
    finally:
        torch.set_num_threads(1)
    assert torch.equal(*decoded)


@pytest.mark.parametrize("count", [127, 128, 129, 32_767, 32_768, 32_769])
def test_indices_are_exact_at_the_limits_of_narrow_dtypes(count: int) -> None:
    x = torch.ones(count)
    payload, _ = JointQuantizer([x], allows_sum=False).quantize(1.0)
    assert payload.tensor("indices").dtype == torch.int64
    assert payload.tensor("indices").tolist() == list(range(count))
    assert torch.equal(fll.decode(payload), x)


@pytest.mark.parametrize("shape", [(64, 96), (300, 40), (200, 300)])
def test_any_matrix_is_sent_as_factors_plus_entries(shape) -> None:
    x = low_rank(*shape, 3)
    payload, _ = Waterfill(nmse=0.0005).encode(x, {}, RNG)
    entries, _ = Waterfill(nmse=0.0005).encode(x.reshape(-1), {}, RNG)
    assert ranks(payload) == [3]
    assert 0.0004 < error(x, fll.decode(payload)) <= 0.0005
    assert len(fll.pack(payload)) < 0.6 * len(fll.pack(entries))


@pytest.mark.parametrize("nmse", [0.0005, 0.005])
def test_a_sum_decodes_to_the_bits_of_its_dense_parts(nmse: float) -> None:
    """Earlier releases add the dense parts, and must get the same reference model."""
    x = low_rank(200, 300, 3) + 2.0 * (RNG.normal(200, 300) > 2.5)
    x[:, ::7] = 0.0
    payload = fll.unpack(fll.pack(Waterfill(nmse=nmse).encode(x, {}, RNG)[0]))
    first, second = (fll.decode(field.value) for field in payload.fields.values())
    assert fll.decode(payload).numpy().tobytes() == (first + second).numpy().tobytes()


def test_waterfill_builds_no_sum_inside_another() -> None:
    x = low_rank(200, 300, 3)
    compressor = fll.parse("induced(waterfill(nmse=0.001), randk(fraction=0.5))")
    data = fll.pack(compressor.encode(x, {}, RNG)[0])
    assert error(x, fll.decode(fll.unpack(data))) < 0.0011


def test_the_error_target_holds_if_the_sample_misses_all_changed_rows() -> None:
    x = torch.zeros(20_000, 16)
    x[[11, 7777]] = RNG.normal(2, 16)
    payload, _ = Waterfill(nmse=0.01).encode(x, {}, RNG)
    assert 0.005 < error(x, fll.decode(payload)) <= 0.01
    assert len(fll.pack(payload)) < 200


@pytest.mark.parametrize("noise", [0.4, 1.0])
def test_the_size_is_met_quickly_where_entries_start_to_be_sent(noise, monkeypatch):
    """A downlink delta has a low rank, plus the bounded error of the initial model."""
    calls, quantize = [], JointQuantizer.quantize
    monkeypatch.setattr(
        JointQuantizer, "quantize", lambda *x: calls.append(x) or quantize(*x)
    )
    torch.manual_seed(0)
    x = torch.randn(128, 60) / torch.arange(1, 61) ** 1.5 @ torch.randn(60, 784)
    x += noise * (torch.rand(128, 784) - 0.5).sign() * torch.rand(128, 784) ** 0.3
    for size in range(4000, 12_000, 1000):
        calls.clear()
        data, _ = ModelCodec(f"waterfill(bytes={size})").encode({"w": x}, {}, RNG)
        assert 0.94 * size <= len(data) <= size
        assert len(calls) <= 4, size
