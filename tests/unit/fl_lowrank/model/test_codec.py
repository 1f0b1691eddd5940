"""Tests for `ModelCodec`, which converts a model update to and from one byte string."""

import math
import pickle
from copy import copy, deepcopy

import pytest
import torch
from torch import Tensor

import fl_lowrank as fll
from fl_lowrank.compressors import (
    F16,
    Identity,
    Natural,
    PowerSgd,
    TopK,
    Waterfill,
    decoders,
)
from fl_lowrank.errors import InputError, SettingError, SpecError, WireError
from fl_lowrank.model.codec import (
    SMALL,
    ModelCodec,
    layout_of,
    read_payloads,
    read_sizes,
)
from fl_lowrank.wire import framing
from fl_lowrank.wire.payloads import TensorLayout

RNG = fll.rng.stream(0, "model")

Shapes = dict[str, tuple[tuple[int, ...], torch.dtype]]


def update_of(shapes: Shapes, seed: int = 0) -> dict[str, Tensor]:
    """Random tensors of the given shapes and dtypes."""
    return {
        name: (10.0 * fll.rng.stream(seed, name).normal(*shape)).to(dtype)
        for name, (shape, dtype) in shapes.items()
    }


F32 = torch.float32
CNN: Shapes = {
    "conv.weight": ((16, 8, 3, 3), F32),
    "conv.bias": ((16,), F32),
    "norm.weight": ((16,), F32),
    "norm.running_var": ((16,), F32),
    "norm.num_batches_tracked": ((), torch.int64),
    "fc.weight": ((40, 256), F32),
    "fc.bias": ((40,), F32),
}
MIXED: Shapes = {
    "half": ((33,), torch.float16),
    "single": ((5, 7), F32),
    "empty": ((0, 3), F32),
    "scalar": ((), F32),
    "double": ((31,), torch.float64),
    "half2": ((2,), torch.float16),
    "brain": ((4, 4), torch.bfloat16),
    "count": ((), torch.int64),
    "mask": ((9,), torch.bool),
    "bytes": ((3,), torch.uint8),
}


def round_trip(spec: str, update: dict[str, Tensor]) -> dict[str, Tensor]:
    codec = ModelCodec(spec)
    data, _ = codec.encode(update, codec.init(layout_of(update)), RNG)
    return ModelCodec.decode(data, layout_of(update))


def assert_equal(a: dict[str, Tensor], b: dict[str, Tensor]) -> None:
    assert list(a) == list(b)
    for name in a:
        assert (a[name].shape, a[name].dtype) == (b[name].shape, b[name].dtype), name
        assert torch.equal(a[name], b[name]), name


@pytest.mark.parametrize("shapes", [CNN, MIXED, {}], ids=["cnn", "mixed", "none"])
def test_identity_is_exact_in_order_shape_and_dtype(shapes: Shapes) -> None:
    update = update_of(shapes)
    assert_equal(round_trip("identity()", update), update)
    assert_equal(round_trip("*: exact()", update), update)


def test_default_rules() -> None:
    """Integers are exact, small tensors form one float16 vector, the rest use TopK."""
    layout = layout_of(update_of(CNN))
    groups = {g.names: g.compressor for g in ModelCodec("topk(k=9)").groups(layout)}
    assert groups == {
        ("conv.weight",): TopK(k=9),
        ("conv.bias", "norm.weight", "norm.running_var", "fc.bias"): F16(),
        ("norm.num_batches_tracked",): Identity(),
        ("fc.weight",): TopK(k=9),
    }
    update = update_of(CNN)
    decoded = round_trip("topk(k=9)", update)
    assert torch.equal(
        decoded["norm.num_batches_tracked"], update["norm.num_batches_tracked"]
    )
    for name in ("conv.bias", "norm.weight", "norm.running_var", "fc.bias"):
        assert torch.allclose(decoded[name], update[name], rtol=2.0**-11)
    for name in ("conv.weight", "fc.weight"):
        assert int(decoded[name].count_nonzero()) == 9
        kept = decoded[name] != 0
        assert torch.equal(decoded[name][kept], update[name][kept])


def test_small_tensors_of_a_small_model_are_compressed() -> None:
    """At 16 bits per entry, they would make up most of the message."""
    shapes: Shapes = {"w": ((30, 30), F32), "b": ((30,), F32)}
    groups = ModelCodec("topk(k=1)").groups(layout_of(update_of(shapes)))
    assert [(g.names, g.compressor) for g in groups] == [
        (("w",), TopK(k=1)),
        (("b",), TopK(k=1)),
    ]


def test_lossless_compressor_sends_nothing_as_float16() -> None:
    layout = layout_of(update_of(CNN))
    for spec in ("identity()", "topk(fraction=1)", "powersgd(rank=100000)"):
        codec = ModelCodec(spec)
        assert F16() not in [g.compressor for g in codec.groups(layout)]
        update = update_of(CNN)
        assert_equal(round_trip(spec, update), update)


def test_rules_choose_the_first_match() -> None:
    spec = "*running_*: exact(); *num_b*: exact(); *.bias: f16(); *: natural()"
    codec = ModelCodec(spec)
    assert str(codec) == spec.replace("exact", "identity")
    by_name = {
        name: group.compressor
        for group in codec.groups(layout_of(update_of(CNN)))
        for name in group.names
    }
    assert by_name == {
        "conv.weight": Natural(),
        "conv.bias": F16(),
        "norm.weight": Natural(),
        "norm.running_var": Identity(),
        "norm.num_batches_tracked": Identity(),
        "fc.weight": Natural(),
        "fc.bias": F16(),
    }
    update = update_of(CNN)
    assert torch.equal(
        round_trip(spec, update)["norm.running_var"], update["norm.running_var"]
    )


def test_tensors_of_another_scale_do_not_share_the_step() -> None:
    """With the step chosen for 64 large counts, 12,800 weights would round to zero."""
    draws = fll.rng.stream(3, "scales")
    update = {
        "w": 0.001 * draws.child("w").normal(64, 200),
        "counts": 2.0 * draws.child("c").normal(64),
        "b": 0.002 * draws.child("b").normal(64),
    }
    for server_choice in (None, Waterfill(overall=1.5)):
        codec = ModelCodec("waterfill(ratio=0.01, nmse=0.2)", told=server_choice)
        encoded = codec.encode(update, {}, draws)
        found = ModelCodec.decode(encoded[0], layout_of(update))
        for name, x in update.items():
            assert float((found[name] - x).norm() / x.norm()) ** 2 < 0.25
        names = [group.names for group, _ in encoded.parts]
        assert names == [("w", "b"), ("counts",)]


def test_only_small_tensors_with_the_same_rule_and_dtype_are_merged() -> None:
    shapes: Shapes = {
        "a": ((SMALL,), F32),
        "b": ((SMALL + 1,), F32),
        "c": ((3,), torch.float64),
        "d": ((2, 2), F32),
        "x": ((3,), F32),
        "e": ((), torch.float64),
        "y": ((3,), F32),
    }
    codec = ModelCodec("x: f16(); y: topk(k=1); *: natural()")
    names = [g.names for g in codec.groups(layout_of(update_of(shapes)))]
    assert names == [("a", "d"), ("b",), ("c", "e"), ("x",), ("y",)]
    sizes = [g.layout for g in codec.groups(layout_of(update_of(shapes)))]
    assert sizes[0] == TensorLayout((SMALL + 4,), F32)
    assert sizes[2] == TensorLayout((4,), torch.float64)


def test_budget_inside_by_size_applies_per_tensor() -> None:
    """Such a budget is not shared, and does not limit the whole message."""
    update = update_of(dict.fromkeys("abc", ((100, 60), F32)))
    codec = ModelCodec(
        "a: budget(bytes=1500); *: by_size(threshold=9, small=f16(), "
        "large=budget(bytes=300))"
    )
    data, _ = codec.encode(update, {}, RNG)
    assert 1400 < len(data) <= 1500
    sizes = read_sizes(data, list(update))
    assert 270 < sizes["b",] <= 300
    assert 270 < sizes["c",] <= 300


@pytest.mark.parametrize("num_vectors", range(10))
def test_table_of_merged_vectors_round_trips(num_vectors: int) -> None:
    """Each rule merges two tensors into one vector, and the members are interleaved."""
    rules = [f"{i}.*: natural()" for i in range(num_vectors)]
    names = [f"{i}.{part}" for part in ("x", "y") for i in range(num_vectors)]
    shapes: Shapes = dict.fromkeys([*names, "alone"], ((3, 2), F32))
    update = update_of(shapes)
    codec = ModelCodec("; ".join([*rules, "*: identity()"]))
    data, _ = codec.encode(update, {}, RNG)
    read = [members for members, _ in read_payloads(data, layout_of(update))]
    assert read == [
        *((f"{i}.x", f"{i}.y") for i in range(num_vectors)),
        ("alone",),
    ]
    decoded = ModelCodec.decode(data, layout_of(update))
    for name, x in update.items():
        ratio = decoded[name] / x
        assert bool(((ratio > 0.66) & (ratio < 1.34)).all()), name
    assert torch.equal(decoded["alone"], update["alone"])


def test_mixed_dtypes_and_empty_tensors_under_a_lossy_compressor() -> None:
    update = update_of(MIXED)
    for spec in ("*: natural()", "*: f16()"):
        rules = f"count: exact(); mask: exact(); bytes: exact(); {spec}"
        decoded = round_trip(rules, update)
        assert layout_of(decoded) == layout_of(update)
        for name in ("half", "single", "scalar", "double", "half2", "brain"):
            error = (decoded[name].double() - update[name].double()).norm()
            assert float(error) <= 0.34 * float(update[name].double().norm()), name


def test_framing_overhead_per_tensor_is_small() -> None:
    """Encodes 62 tensors like those of a ResNet-18, separately and merged.

    Measured overhead: 774 bytes separately (12.5 per tensor), and 344 bytes merged.
    """
    shapes: Shapes = {"stem.weight": ((64, 3, 7, 7), F32)}
    for i in range(20):
        shapes[f"{i}.weight"] = ((64, 32, 3, 3), F32)
        shapes[f"{i}.norm.weight"] = ((64,), F32)
        shapes[f"{i}.norm.bias"] = ((64,), F32)
    shapes["head.bias"] = ((10,), F32)
    update = update_of(shapes)
    assert len(update) == 62
    entries = sum(t.numel() for t in update.values())

    alone, _ = ModelCodec("; ".join(f"{name}: f16()" for name in update)).encode(
        update, {}, RNG
    )
    frame_bytes = len(alone) - 2 * entries
    assert frame_bytes <= 62 * 13
    merged, _ = ModelCodec("*: f16()").encode(update, {}, RNG)
    assert len(merged) - 2 * entries <= 22 * 15 + 20
    assert len(merged) < len(alone)


def test_warm_start_carries_over_between_rounds() -> None:
    """The error falls as it does for the compressor on its own."""
    rng = fll.rng.stream(3)
    left, right = rng.child("l").normal(40, 12), rng.child("r").normal(50, 12)
    decay = 0.5 ** torch.arange(12.0)
    update = {"a.weight": (left * decay) @ right.T, "a.bias": torch.ones(4)}
    codec = ModelCodec("*.bias: f16(); *: powersgd(rank=3)")
    layout = layout_of(update)
    state = codec.init(layout)
    assert list(state) == ["a.weight/right"]
    alone, alone_state = PowerSgd(rank=3), PowerSgd(rank=3).init((40, 50))
    errors = []
    for step in range(8):
        data, state = codec.encode(update, state, rng.child(step))
        decoded = ModelCodec.decode(data, layout)["a.weight"]
        errors.append(float((decoded - update["a.weight"]).norm()))
        payload, alone_state = alone.encode(
            update["a.weight"], alone_state, rng.child(step).child("a.weight")
        )
        assert torch.equal(decoded, decoders.decode(payload))
        assert torch.equal(state["a.weight/right"], alone_state["right"])
    best = float(torch.linalg.svdvals(update["a.weight"])[3:].norm())
    assert errors[0] > 1.02 * best
    assert errors[-1] < 1.001 * best


@pytest.mark.parametrize("zeros", [("a", "a/b"), ("a",), ("a/b",)], ids=str)
def test_state_is_kept_while_a_tensor_is_zero(zeros: tuple[str, ...]) -> None:
    update = update_of(dict.fromkeys(("a", "a/b", "c"), ((9, 8), F32)))
    codec = ModelCodec("*: powersgd(rank=1)")
    _, first = codec.encode(update, {}, RNG)
    idle = {name: torch.zeros(9, 8) for name in zeros}
    _, second = codec.encode({**update, **idle}, first, RNG)
    assert second.keys() == first.keys() == {"a/right", "a/b/right", "c/right"}
    for name in idle:
        assert torch.equal(second[f"{name}/right"], first[f"{name}/right"])


def test_states_of_nested_names_do_not_mix() -> None:
    """Names may contain slashes: ``a`` must not restore an old state of ``a/b``."""
    update = update_of({"a/b": ((9, 8), F32), "a": ((9, 8), F32)})
    codec = ModelCodec("a: topk(k=3); *: powersgd(rank=1)")
    state = codec.init(layout_of(update))
    _, first = codec.encode(update, state, RNG.child(1))
    _, second = codec.encode(flipped(update), first, RNG.child(2))
    assert list(state) == list(first) == list(second) == ["a/b/right"]
    assert not torch.equal(first["a/b/right"], state["a/b/right"])
    assert not torch.equal(second["a/b/right"], first["a/b/right"])


def flipped(update: dict[str, Tensor]) -> dict[str, Tensor]:
    return {name: x.flip(0) for name, x in update.items()}


def test_mismatched_state_is_reinitialized() -> None:
    update = update_of({"w": ((20, 30), F32)})
    _, state = ModelCodec("*: powersgd(rank=2)").encode(update, {}, RNG)
    for spec in (
        "*: powersgd(rank=3)",
        "*: topk(k=3) >> natural()",
        "powersgd(rank=1)",
    ):
        data, _ = ModelCodec(spec).encode(update, state, RNG)
        fresh, _ = ModelCodec(spec).encode(update, {}, RNG)
        assert data == fresh


def test_encode_is_deterministic_and_does_not_modify_its_input() -> None:
    update = update_of(CNN)
    copy = {name: x.clone() for name, x in update.items()}
    codec = ModelCodec("*num*: exact(); *.weight: randk(k=5); *: natural_stochastic()")
    first, _ = codec.encode(update, {}, RNG)
    second, _ = codec.encode(update, {}, RNG)
    other, _ = codec.encode(update, {}, RNG.child(1))
    assert first == second != other
    assert_equal(update, copy)


def test_each_tensor_has_a_separate_random_stream() -> None:
    x = fll.rng.stream(9).normal(64)
    update = {"a": x, "b": x.clone()}
    decoded = round_trip("*: randk(k=8)", update)
    assert not torch.equal(decoded["a"] != 0, decoded["b"] != 0)


def test_decoding_needs_only_bytes_and_layout() -> None:
    """Two clients use different codecs, and the server knows neither."""
    update = update_of(CNN)
    layout = layout_of(update)
    total = {k: torch.zeros(t.shape, dtype=torch.float64) for k, t in layout.items()}
    expected = {k: t.clone() for k, t in total.items()}
    for weight, spec in [
        (0.25, "topk(fraction=0.1) >> natural()"),
        (0.75, "*num*: exact(); *.weight: powersgd(rank=1); *: f16()"),
    ]:
        data, _ = ModelCodec(spec).encode(update, {}, RNG)
        for name, x in ModelCodec.decode(data, layout).items():
            expected[name] += weight * x.double()
        for names, payload in read_payloads(data, layout):
            flat = torch.zeros(payload.shape, dtype=torch.float64)
            decoders.accumulate([payload], [weight], flat)
            sizes = [layout[name].numel for name in names]
            for name, part in zip(names, flat.reshape(-1).split(sizes), strict=True):
                total[name] += part.reshape(total[name].shape)
    for name in expected:
        assert torch.allclose(total[name], expected[name], rtol=1e-6, atol=1e-6), name


def test_mismatched_layout_is_rejected() -> None:
    update = update_of(CNN)
    data, _ = ModelCodec("topk(k=9)").encode(update, {}, RNG)
    layout = layout_of(update)
    assert ModelCodec.decode(data, layout).keys() == layout.keys()
    fewer = dict(list(layout.items())[1:])
    with pytest.raises(WireError, match="expected 6 tensors, found 7"):
        ModelCodec.decode(data, fewer)
    backwards = dict(reversed(layout.items()))
    with pytest.raises(WireError, match="tensor "):
        ModelCodec.decode(data, backwards)
    for name, other in [
        ("fc.weight", TensorLayout((256, 40), F32)),
        ("fc.weight", TensorLayout((40, 256), torch.float64)),
        ("fc.bias", TensorLayout((41,), F32)),
        ("norm.num_batches_tracked", TensorLayout((), torch.int32)),
    ]:
        with pytest.raises(WireError, match="model"):
            ModelCodec.decode(data, {**layout, name: other})
    with pytest.raises(WireError, match=r"merged with tensors of another dtype"):
        ModelCodec.decode(
            data, {**layout, "fc.bias": TensorLayout((40,), torch.float64)}
        )


def test_other_valid_groupings_decode_and_invalid_ones_are_rejected() -> None:
    """The sender chooses which tensors to merge, but their sizes must add up."""
    update = update_of({"a": ((2,), F32), "b": ((3,), F32)})
    joint = {"ab": torch.cat([update["a"], update["b"]])}
    data, _ = ModelCodec("*: identity()").encode(update, {}, RNG)
    one, _ = ModelCodec("*: identity()").encode(joint, {}, RNG)
    two, single = framing.open_sealed(data).take(), framing.open_sealed(one).take()
    assert two[:3] == bytes([2, 1, 0b11])
    assert two[3:] == single[2:]
    for table in (bytes([2, 1, 0b01]), bytes([2, 6, 0b1111]), bytes([2, 2, 0b1010])):
        forged = framing.seal(table + single[2:])
        if table[2] == 0b01:  # only 'a', which is shorter than the vector
            with pytest.raises(WireError, match="tensor 'a'"):
                ModelCodec.decode(forged, layout_of(update))
        elif table[1] == 6:  # more vectors than allowed
            with pytest.raises(
                WireError, match="merged vectors to be at most 5, found 6"
            ):
                ModelCodec.decode(forged, layout_of(update))
        else:  # the same grouping, with vector number 2 instead of 1
            assert_equal(ModelCodec.decode(forged, layout_of(update)), update)
    beyond = framing.seal(bytes([2, 2, 0b1111]) + single[2:])
    with pytest.raises(WireError, match="at most 2 merged vectors, found vector 3"):
        ModelCodec.decode(beyond, layout_of(update))
    padded = framing.seal(bytes([2, 1, 0b111]) + single[2:])
    with pytest.raises(WireError):
        ModelCodec.decode(padded, layout_of(update))


def test_errors_name_the_tensor() -> None:
    update = update_of(CNN)
    update["fc.weight"][3, 4] = math.nan
    with pytest.raises(InputError, match=r"tensor 'fc.weight': topk.*1 NaN"):
        ModelCodec("topk(k=9)").encode(update, {}, RNG)
    with pytest.raises(InputError, match=r"'norm.num_batches_tracked'.*identity\(\)"):
        ModelCodec("*: topk(k=9)").encode(update_of(CNN), {}, RNG)
    with pytest.raises(SettingError, match=r"tensor 'conv.weight': shrunk"):
        ModelCodec("*: shrunk(inner=topk(k=9))").encode(update_of(CNN), {}, RNG)
    data, _ = ModelCodec("identity()").encode(update_of(CNN), {}, RNG)
    for cut in (3, 2000):
        short = framing.seal(framing.open_sealed(data).take()[:-cut])
        with pytest.raises(WireError, match=r"tensor '\w+.\w+': "):
            ModelCodec.decode(short, layout_of(update))


def test_foreign_exceptions_propagate_unchanged() -> None:
    """Their constructors may need other arguments than a message."""
    with pytest.raises(UnicodeEncodeError):
        ModelCodec("f16()").encode({"\ud800": torch.ones(2)}, {}, RNG)


def test_error_names_the_tensor_without_a_rule() -> None:
    with pytest.raises(SpecError, match=r"no rule matches 'conv.weight'; .* '\*:"):
        ModelCodec("*.bias: f16()").encode(update_of(CNN), {}, RNG)


def test_arbitrary_tensor_names_are_supported() -> None:
    names = ["", "/", "a/b", "a", "重み", "a: b; c", "\0", "x" * 500]
    update = update_of(dict.fromkeys(names, ((4, 3), F32)))
    assert_equal(round_trip("identity()", update), update)
    codec = ModelCodec("*: powersgd(rank=1)")
    state = codec.init(layout_of(update))
    assert len(state) == len(names)
    data, state = codec.encode(update, state, RNG)
    assert len(state) == len(names)
    assert ModelCodec.decode(data, layout_of(update)).keys() == update.keys()


def test_shared_compressor_is_the_waterfill_of_the_rules() -> None:
    codec = ModelCodec("b: f16(); *: waterfill(ratio=0.1)")
    assert codec.searches
    assert codec.is_common("w")
    assert not codec.is_common("b")


def test_encoded_update_can_be_copied_and_pickled() -> None:
    pair = ModelCodec("f16()").encode({"w": RNG.normal(50)}, {}, RNG)
    for copied in (copy(pair), deepcopy(pair), pickle.loads(pickle.dumps(pair))):
        assert copied == pair
