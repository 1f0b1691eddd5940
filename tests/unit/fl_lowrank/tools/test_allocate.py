"""Tests for allocating one byte budget across the tensors of a model."""

import math

import pytest
import torch
from torch import Tensor

import fl_lowrank as fll
from fl_lowrank import Budget, ModelCodec
from fl_lowrank.compressors import Identity
from fl_lowrank.errors import InputError, SettingError, SpecError
from fl_lowrank.model.codec import layout_of, read_payloads
from fl_lowrank.tools import allocate

RNG = fll.rng.stream(0, "allocate")


def update() -> dict[str, Tensor]:
    """Return layers with very different energies, as in a real update."""
    draws = fll.rng.stream(90)
    shapes = {
        "conv1": ((16, 1, 3, 3), 0.3),
        "conv1.bias": ((16,), 0.3),
        "conv2": ((32, 16, 3, 3), 0.1),
        "conv2.bias": ((32,), 0.1),
        "fc1": ((96, 200), 0.02),
        "fc1.bias": ((96,), 0.02),
        "fc2": ((10, 96), 0.2),
        "fc2.bias": ((10,), 0.2),
    }
    return {
        name: scale * draws.child(name).normal(*shape) ** 3
        for name, (shape, scale) in shapes.items()
    }


def mixed() -> dict[str, Tensor]:
    """Return tensors of many dtypes, including scalar and empty ones."""
    draws = fll.rng.stream(91)
    return {
        "half": draws.child(0).normal(70, 20).to(torch.float16),
        "steps": torch.tensor(12),
        "empty": torch.zeros(0, 3),
        "single": draws.child(1).normal(50, 40),
        "scalar": torch.tensor(0.7),
        "double": 1e-3 * draws.child(2).normal(900).double(),
        "brain": draws.child(3).normal(8, 8).to(torch.bfloat16),
        "mask": torch.ones(9, dtype=torch.bool),
        "zero": torch.zeros(40, 40),
    }


def nmse(x: dict[str, Tensor], y: dict[str, Tensor]) -> float:
    error = sum(float((y[k].double() - x[k].double()).square().sum()) for k in x)
    return error / sum(float(v.double().square().sum()) for v in x.values())


def size_and_error(spec: str, x: dict[str, Tensor]) -> tuple[int, float]:
    """Encode ``x``, and return the message size and the NMSE."""
    data, _ = ModelCodec(spec).encode(x, {}, RNG)
    return len(data), nmse(x, ModelCodec.decode(data, layout_of(x)))


@pytest.mark.parametrize("method", ["dither", "topk"])
def test_message_fills_but_does_not_exceed_the_budget(method: str) -> None:
    for limit in (120, 500, 2500, 9000):
        size, _ = size_and_error(f'budget(bytes={limit}, method="{method}")', update())
        assert 0.93 * limit - 3 <= size <= limit
    for limit in (300, 900):
        size, _ = size_and_error(f'budget(bytes={limit}, method="{method}")', mixed())
        assert size <= limit


def test_waterfill_stays_within_its_byte_budget() -> None:
    """The budget must also cover the message's table of tensors."""
    for limit in range(600, 700, 7):
        assert size_and_error(f"waterfill(bytes={limit})", update())[0] <= limit


def test_the_budget_includes_tensors_of_other_rules() -> None:
    """The biases take 4 x 154 bytes, and the weights get the rest."""
    spec = "*.bias: identity(); *: budget(bytes=1500)"
    x = update()
    data, _ = ModelCodec(spec).encode(x, {}, RNG)
    y = ModelCodec.decode(data, layout_of(x))
    assert 1400 < len(data) <= 1500
    for name in x:
        assert torch.equal(x[name], y[name]) == name.endswith("bias")
    with pytest.raises(InputError, match="budget: 600 bytes are too few"):
        ModelCodec(spec.replace("1500", "600")).encode(x, {}, RNG)


def test_bare_budget_covers_all_float_tensors() -> None:
    """Small tensors share the budget, instead of being sent as float16."""
    x = mixed()
    encoded = ModelCodec(Budget(800)).encode(x, {}, RNG)
    data, _ = encoded
    groups = [group for group, _ in encoded.parts]
    exact = {n for g in groups if g.compressor == Identity() for n in g.names}
    assert exact == {"steps", "mask"}
    y = ModelCodec.decode(data, layout_of(x))
    assert layout_of(y) == layout_of(x)
    for name in ("steps", "mask", "zero", "empty"):
        assert torch.equal(x[name], y[name])
    read = [names for names, _ in read_payloads(data, layout_of(x))]
    assert read == [group.names for group in groups]


@pytest.mark.parametrize(
    "spec",
    [
        "*: topk(fraction=0.01) >> natural()",
        "*: topk(fraction=0.1) >> natural()",
        "*: ecsq(nmse=0.5)",
    ],
)
def test_budget_beats_a_uniform_setting_of_the_same_size(spec: str) -> None:
    size, uniform_error = size_and_error(spec, update())
    _, budget_error = size_and_error(f"budget(bytes={size})", update())
    assert budget_error < uniform_error


def test_state_of_other_rules_is_kept_between_rounds() -> None:
    codec = ModelCodec("fc1: powersgd(rank=1); *: budget(bytes=2500)")
    data, after = codec.encode(update(), codec.init(layout_of(update())), RNG)
    assert after["fc1/right"].any()
    assert len(data) <= 2500
    again, _ = codec.encode(update(), after, RNG)
    assert len(again) <= 2500


def test_budget_handles_empty_and_zero_updates() -> None:
    for x in ({}, {"a": torch.zeros(5, 7)}, {"a": torch.zeros(0)}):
        codec = ModelCodec(Budget(60))
        data, _ = codec.encode(x, {}, RNG)
        y = codec.decode(data, layout_of(x))
        assert all(torch.equal(x[name], y[name]) for name in x)


def test_two_budgets_are_rejected() -> None:
    with pytest.raises(SpecError, match="at most one budget"):
        ModelCodec("conv*: budget(bytes=99); *: budget(bytes=99)")


def test_error_names_the_non_finite_or_integer_tensor() -> None:
    x = update()
    x["fc1"][3, 4] = math.nan
    with pytest.raises(InputError, match=r"tensor 'fc1': budget.*1 NaN"):
        ModelCodec("budget(bytes=999)").encode(x, {}, RNG)
    with pytest.raises(InputError, match=r"tensor 'steps': budget.*identity\(\)"):
        ModelCodec("*: budget(bytes=999)").encode(mixed(), {}, RNG)


def test_reported_settings_match_the_encoded_message() -> None:
    x = update()
    found = allocate.settings(x, 3000)
    assert sorted(n for part in found for n in part.names) == sorted(x)
    size, error = size_and_error("budget(bytes=3000)", x)
    assert size - 40 <= sum(part.num_bytes for part in found) <= size
    energy = sum(float(v.double().square().sum()) for v in x.values())
    assert sum(part.error for part in found) == pytest.approx(error * energy)
    with pytest.raises(SettingError, match="no method 'magic'"):
        allocate.settings(x, 3000, "magic")


def test_order_of_lossless_names_does_not_matter() -> None:
    """Both tensors are lossless, although they take more than half of the budget."""
    x = {name: RNG.child(name).normal(50) for name in "abc"}
    codec = ModelCodec("budget(bytes=600)")
    data = [codec.encode(x, {}, RNG, names)[0] for names in ("ab", "ba")]
    assert data[0] == data[1]
    decoded = codec.decode(data[0], layout_of(x))
    assert [torch.equal(decoded[name], x[name]) for name in x] == [True, True, False]
