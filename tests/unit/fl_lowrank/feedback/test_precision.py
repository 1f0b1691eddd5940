"""Tests for error feedback with a residual stored in reduced precision."""

import random

import pytest
import torch
from torch import Tensor

import fl_lowrank as fll
from fl_lowrank.errors import InputError
from fl_lowrank.feedback import EF, named

#: The dtype, its unit roundoff, and half of its smallest subnormal.
ROUNDING = {
    "float16": (torch.float16, 2.0**-11, 2.0**-25),
    "bfloat16": (torch.bfloat16, 2.0**-8, 2.0**-134),
}
each_precision = pytest.mark.parametrize("precision", ROUNDING)
SHAPES = {"weight": (20, 15), "bias": (7,), "scalar": (), "empty": (0, 2)}


def update(seed: int, dtype: torch.dtype = torch.float32) -> dict[str, Tensor]:
    return {
        name: fll.rng.stream(seed, name).normal(*shape).to(dtype)
        for name, shape in SHAPES.items()
    }


def compressed(x: dict[str, Tensor], seed: int, spec: str) -> dict[str, Tensor]:
    codec = fll.ModelCodec(spec)
    data, _ = codec.encode(x, {}, fll.rng.stream(seed))
    return codec.decode(data, fll.model.layout_of(x))


@each_precision
@pytest.mark.parametrize("spec", ["topk(fraction=0.2)", "ecsq(nmse=0.1)"])
def test_updates_are_conserved_up_to_rounding(precision: str, spec: str) -> None:
    """Sum of updates = applied + residual + small rounding errors.

    Runs 50 steps with 40% message loss, and compares with a float64 reference.
    """
    dtype, relative, absolute = ROUNDING[precision]
    network = random.Random(7)
    feedback = EF(precision)
    residual = feedback.init(update(0))
    gap = {k: torch.zeros(s).double() for k, s in SHAPES.items()}
    allowed = {k: v.clone() for k, v in gap.items()}
    for seed in range(50):
        u = update(seed)
        stored, to_send = feedback.prepare(residual, u)
        sent = compressed(to_send, seed, spec)
        arrives = network.random() < 0.6
        after = feedback.settle(stored, sent, applied=arrives)
        for k, m in stored.items():
            assert (m.dtype, after[k].dtype) == (dtype, dtype)
            assert to_send[k].dtype == torch.float32
            assert torch.equal(m.float(), to_send[k])
            exact = residual[k].double() + u[k].double()
            error = (m.double() - exact).abs()
            # The sum is first rounded to float32.
            bound = exact.abs() * (relative + 2.0**-22) + absolute
            assert bool((error <= bound).all())
            allowed[k] += bound
            arrived = sent[k].double() if arrives else 0.0
            left = m.double() - arrived
            if arrives:
                allowed[k] += left.abs() * (relative + 2.0**-22) + absolute
            gap[k] += u[k].double() - arrived
            assert bool(((gap[k] - after[k].double()).abs() <= allowed[k] + 1e-9).all())
        residual = after
    assert bool(residual["weight"].any())
    # Rounding did occur, so the tolerance above is needed.
    weight = (gap["weight"] - residual["weight"].double()).abs()
    assert float(weight.max()) > 0.1 * relative


@each_precision
def test_residual_is_zero_after_lossless_transmission(precision: str) -> None:
    feedback, u = EF(precision), update(3)
    stored, to_send = feedback.prepare(feedback.init(u), u)
    settled = feedback.settle(stored, to_send, applied=True)
    assert not any(bool(m.any()) for m in settled.values())


def error_floor(feedback: EF) -> float:
    """Return the relative distance to the optimum after 400 rounds with TopK."""
    num_clients, size, step = 8, 60, 0.2
    targets = [fll.rng.stream(i, "target").normal(size) for i in range(num_clients)]
    x = torch.zeros(size)
    residuals = [feedback.init({"w": x})] * num_clients
    for _ in range(400):
        mean = torch.zeros(size)
        for i, target in enumerate(targets):
            residual, to_send = feedback.prepare(
                residuals[i], {"w": step * (target - x)}
            )
            largest = to_send["w"].abs().topk(size // 5).indices
            sent = torch.zeros(size).index_copy(0, largest, to_send["w"][largest])
            residuals[i] = feedback.settle(residual, {"w": sent}, applied=True)
            mean += sent / num_clients
        x = x + mean
    optimum = torch.stack(targets).mean(0)
    return float((x - optimum).norm() / optimum.norm())


def test_low_precision_residual_matches_full_precision_training() -> None:
    baseline = error_floor(EF())
    assert baseline < 0.5
    for precision in ROUNDING:
        assert error_floor(EF(precision)) < 1.05 * baseline


def test_residual_overflow_is_rejected_with_advice() -> None:
    u = {"w": torch.tensor([1.0, -70_000.0])}
    feedback = EF("float16")
    with pytest.raises(InputError, match=r"up to 7e\+04 .* use precision=bfloat16"):
        feedback.prepare(feedback.init(u), u)
    stored, _ = EF("bfloat16").prepare(EF("bfloat16").init(u), u)
    assert bool(torch.isfinite(stored["w"]).all())
    largest = {"w": torch.tensor([torch.finfo(torch.float32).max])}
    with pytest.raises(InputError, match="omit precision"):
        EF("bfloat16").prepare(EF("bfloat16").init(largest), largest)


def test_sums_are_computed_in_the_precision_of_updates() -> None:
    feedback = EF("float32")
    u = update(1, torch.float64)
    stored, to_send = feedback.prepare(feedback.init(u), u)
    assert {m.dtype for m in stored.values()} == {torch.float32}
    assert {m.dtype for m in to_send.values()} == {torch.float64}


def test_spec_string_round_trips() -> None:
    assert str(EF()) == "ef"
    assert str(EF("bfloat16")) == "ef(precision=bfloat16)"
    assert named("ef(precision = float16)") == EF("float16")
    assert named("ef(precision=bfloat16)").fits({"w": torch.zeros(3)}, {"w": (3,)})
