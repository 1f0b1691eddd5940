"""Tests for `CompressedMean`, with messages passed directly between workers."""

import pytest
import torch
from torch import Tensor

import fl_lowrank as fll
from fl_lowrank.errors import InputError, ProtocolError, WireError
from tests.support.averaging_workers import (
    SHAPES,
    TOPK,
    distance,
    exchange,
    norm,
    update,
    workers,
)
from tests.support.instances import INSTANCES


@pytest.mark.parametrize("spec", {type(c): str(c) for c in INSTANCES}.values())
def test_compressed_mean_works_with_any_compressor(spec: str) -> None:
    if "md_" in spec:
        with pytest.raises(fll.errors.SettingError, match="importance weights"):
            workers(spec)
        return
    group = workers(spec, "plain", count=2)
    for _ in range(2):
        found = exchange(group, [update(0), update(1)])
        assert {name: tuple(x.shape) for name, x in found.items()} == SHAPES
        assert 0.0 < norm(found) < 10.0 * norm(update(0))


def test_decode_can_be_retried_after_a_corrupted_message() -> None:
    """A failed `decode` leaves the state unchanged."""
    group, others = workers(TOPK, "ef21", count=2), workers(TOPK, "ef21", count=2)
    messages = [member.encode(update(i)) for i, member in enumerate(group)]
    corrupted = [messages[0], messages[1][:-9] + b"123456789"]
    with pytest.raises(WireError, match="checksum"):
        group[0].decode(corrupted)
    found = [member.decode(messages) for member in group]
    assert distance(found[0], exchange(others, [update(0), update(1)])) == 0.0
    assert (
        distance(exchange(group, [update(2)] * 2), exchange(others, [update(2)] * 2))
        == 0.0
    )


def test_abandoned_encode_leaves_no_residual() -> None:
    group, others = workers(TOPK, count=1), workers(TOPK, count=1)
    group[0].encode(update(5))
    for step in range(2):
        found = [exchange(e, [update(0, step)]) for e in (group, others)]
        assert distance(*found) == 0.0


@pytest.mark.parametrize("feedback", ["ef", "ef21sgdm", "dasha"])
def test_gradients_may_be_overwritten_afterwards(feedback: str) -> None:
    """For example, by `zero_grad(set_to_none=False)`."""
    spec = "randk(fraction=0.7)"
    group, others = workers(spec, feedback, count=1), workers(spec, feedback, count=1)
    gradient = update(0)
    for step in range(3):
        for name, x in update(0, step).items():
            gradient[name].copy_(x)
        data = group[0].encode(gradient)
        for x in gradient.values():
            x.zero_()
        found = group[0].decode([data])
        assert distance(found, exchange(others, [update(0, step)])) == 0.0


def test_missing_messages_and_tensors_are_reported() -> None:
    (member,) = workers(TOPK, count=1)
    for messages in [], [b"FL"]:
        with pytest.raises(ProtocolError, match=f"{len(messages)} messages.*encode"):
            member.decode(messages)
        member.encode(update(0))
    with pytest.raises(InputError, match=r"'bias'.*shape \(30,\), found None"):
        member.encode({"matrix": torch.zeros(30, 20)})
    with pytest.raises(InputError, match=r"'bias'.*shape \(30,\), found \(3,\)"):
        member.encode(update(0) | {"bias": torch.zeros(3)})


def test_unmatched_rule_warns() -> None:
    with pytest.warns(UserWarning, match=r"'conv\*' matches no array of the model"):
        workers("conv*: f16(); *: topk(k=3)")


@pytest.mark.gpu
@pytest.mark.parametrize("feedback", ["ef", "ef21", "ef21sgdm"])
def test_gradients_may_be_on_a_gpu(feedback: str) -> None:
    """Also loads a state whose tensors were moved from the GPU to the CPU."""
    cpu_workers = workers(TOPK, feedback, count=1)
    gpu_worker = fll.CompressedMean(
        {n: x.cuda() for n, x in update(0).items()}, TOPK, feedback, rank=0
    )
    for step in range(4):
        gradient = update(0, step)
        data = gpu_worker.encode({n: x.cuda() for n, x in gradient.items()})
        found = gpu_worker.decode([data])
        assert all(x.is_cuda for x in found.values())
        on_cpu = {n: x.cpu() for n, x in found.items()}
        assert distance(on_cpu, exchange(cpu_workers, [gradient])) < 1e-6
        saved = gpu_worker.state_dict()
        memory = {k: x.cpu() for k, x in saved["memory"].items()}
        gpu_worker.load_state_dict(saved | {"memory": memory})


def complex_update(worker: int, step: int = 0) -> dict[str, Tensor]:
    """Return a transposed conjugate view, a real tensor and a complex128 scalar."""
    real, imag = update(worker, step), update(worker, step + 100)
    return {
        "matrix": torch.complex(real["matrix"], imag["matrix"]).mH,
        "bias": real["bias"][:29],
        "scalar": torch.complex(real["scalar"].double(), imag["scalar"].double()),
    }


def test_complex_updates_are_averaged() -> None:
    one, other = complex_update(0), complex_update(1)
    group = [fll.CompressedMean(one, "identity()", rank=rank) for rank in range(2)]
    expected = {name: (one[name] + other[name]) / 2 for name in SHAPES}
    torch.testing.assert_close(exchange(group, [one, other]), expected)


@pytest.mark.parametrize("feedback", ["ef", "ef(precision=float16)", "ef21"])
def test_complex_updates_are_sent_and_resumed_like_pairs(feedback: str) -> None:
    def to_pairs(tensors: dict[str, Tensor]) -> dict[str, Tensor]:
        return {
            name: torch.stack((x.real, x.imag), -1) if x.is_complex() else x
            for name, x in tensors.items()
        }

    like = complex_update(0)
    paired = fll.CompressedMean(to_pairs(like), TOPK, feedback, rank=0)
    mean = fll.CompressedMean(like, TOPK, feedback, rank=0)
    for step in range(2):
        data = mean.encode(complex_update(0, step))
        assert data == paired.encode(to_pairs(complex_update(0, step)))
        found = to_pairs(mean.decode([data]))
        torch.testing.assert_close(found, paired.decode([data]), rtol=0, atol=0)
        saved = mean.state_dict()
        mean = fll.CompressedMean(like, TOPK, feedback, rank=0)
        mean.load_state_dict(saved)


@pytest.mark.parametrize("feedback", ["ef", "ef21"])
def test_a_state_with_only_real_parts_is_resumed(feedback: str) -> None:
    """Release 0.21 dropped imaginary parts, and so saved the state of a real model."""
    update = {"x": torch.tensor([1 + 5j, 2 + 6j, 3 + 7j, 4 + 8j])}
    real = {"x": update["x"].real}
    old = fll.CompressedMean(real, "topk(k=1)", feedback, rank=0)
    old.decode([old.encode(real)])
    mean = fll.CompressedMean(update, "identity()", feedback, rank=0)
    mean.load_state_dict(old.state_dict())
    residual = torch.tensor([1.0, 2.0, 3.0, 0.0]) if feedback == "ef" else 0.0
    found = mean.decode([mean.encode(update)])["x"]
    torch.testing.assert_close(found, update["x"] + residual)


def test_a_real_update_fits_a_complex_tensor_but_not_the_reverse() -> None:
    real, complex_ = {"x": torch.tensor([1.0, 2.0])}, {"x": torch.tensor([1j, 2j])}
    mean = fll.CompressedMean(complex_, "identity()", rank=0)
    assert mean.decode([mean.encode(real)])["x"].tolist() == [1 + 0j, 2 + 0j]
    with pytest.raises(InputError, match=r"'x' is real in like=.*complex64"):
        fll.CompressedMean(real, "identity()", rank=0).encode(complex_)
