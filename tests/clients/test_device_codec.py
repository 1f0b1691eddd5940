"""Clients compress on the GPU if that is faster, and produce the same messages."""

from collections import Counter

import pytest
import torch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from benchmarks.gpu import draw_matrix, measure_uplink
from fl_lowrank import Marginals, ModelCodec, received
from fl_lowrank.clients import CompressionMod, device_codec
from fl_lowrank.clients.device_codec import (
    GPU_FAILED,
    DeviceCodec,
    check_gpu,
    is_faster_on_gpu,
)
from fl_lowrank.errors import InputError, SettingError
from fl_lowrank.model.codec import layout_of
from fl_lowrank.rng import Rng
from fl_lowrank.wire.payloads import num_bytes
from fl_lowrank.wire.requests import TRAIN, Request
from tests.support.simulated_gpu import SimulatedGpu, on_gpu
from tests.support.small_runs import logged

needs_no_gpu = pytest.mark.skipif(torch.cuda.is_available(), reason="has a CUDA device")


def make_request(codec: str) -> Request:
    head = TRAIN, bytes(16), 1, (1, 1), 0, 5, 1.0, 1e10
    return Request(*head, codec)


def layers(count: int, numel: int) -> dict[str, torch.Tensor]:
    return {str(i): torch.zeros(1).expand(numel) for i in range(count)}


def test_only_large_updates_are_faster_on_a_gpu(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(torch, "get_num_threads", lambda: 1)
    assert is_faster_on_gpu(layers(62, 180_000))  # as ResNet-18
    assert not is_faster_on_gpu(layers(10, 6_000))  # as LeNet
    assert not is_faster_on_gpu(layers(300, 100))
    monkeypatch.setattr(torch, "get_num_threads", lambda: 64)
    assert not is_faster_on_gpu(layers(62, 180_000))


def test_devices_are_checked() -> None:
    assert CompressionMod().device == "auto"
    assert CompressionMod(device="GPU").device == "cuda"
    with pytest.raises(SettingError, match="available: auto, cpu, cuda"):
        CompressionMod(device="tpu")


@needs_no_gpu
def test_without_a_gpu_auto_uses_the_cpu_and_cuda_raises() -> None:
    update = {"w": torch.randn(1 << 20)}
    message = DeviceCodec(make_request("ecsq(nmse=0.1)"), "auto").encode(
        update, {}, Rng(1)
    )
    assert message == ModelCodec("ecsq(nmse=0.1)").encode(update, {}, Rng(1))
    with pytest.raises(SettingError, match="expected a GPU for device='cuda'"):
        check_gpu()


@pytest.mark.gpu
@pytest.mark.parametrize(
    "spec",
    [
        "waterfill(ratio=0.01, nmse=0.02)",
        "topk(fraction=0.01) >> natural()",
        "powersgd(rank=2)",
    ],
)
def test_gpu_and_cpu_messages_decode_to_the_same_update(spec: str) -> None:
    update = {"w": draw_matrix(Rng(0), 300, 200), "b": Rng(1).normal(300)}
    found, sizes = {}, {}
    for device in ("cpu", "cuda"):
        codec = DeviceCodec(make_request(spec), device)
        with logged() as lines:
            _, state = codec.encode(update, {}, Rng(1))
            data, state = codec.encode(update, state, Rng(2))
        assert not [line for line in lines if GPU_FAILED in line]
        assert all(x.device.type == "cpu" for x in state.values())
        found[device] = ModelCodec.decode(data, layout_of(update))
        sizes[device] = len(data)
    assert sizes["cuda"] == pytest.approx(sizes["cpu"], rel=0.05)
    if spec.startswith("waterfill"):  # other rounding may select another step or rank
        error = sum((found["cuda"][n] - x).square().sum() for n, x in update.items())
        assert 0.015 < error / sum(x.square().sum() for x in update.values()) <= 0.02
    else:
        torch.testing.assert_close(found["cuda"], found["cpu"], atol=1e-4, rtol=1e-3)


class CountingMode(TorchDispatchMode):
    """Counts what operators ask of a GPU; the dispatcher sees each kernel's call."""

    #: Operators whose result, or its size, the CPU must know at once.
    WAITS = ("_local_scalar_dense", "nonzero", "equal", "_linalg_eigh", "cholesky_ex")

    def __init__(self) -> None:
        super().__init__()
        self.counts = Counter()

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        result = func(*args, **(kwargs or {}))
        inputs, outputs = (
            [x for x in tree_leaves(tree) if isinstance(x, torch.Tensor)]
            for tree in (args, result)
        )
        if func.is_view or not any(x.is_cuda for x in inputs + outputs):
            return result
        name = func.overloadpacket.__name__
        if name in ("_to_copy", "copy_") and not all(
            x.is_cuda for x in inputs + outputs
        ):
            self.counts["bytes"] += outputs[0].nbytes
            self.counts["waits"] += not outputs[0].is_cuda
        else:
            self.counts["kernels"] += 1
            self.counts["waits"] += name.endswith(self.WAITS)
        return result


@pytest.mark.gpu
def test_the_estimate_matches_what_the_default_uplink_asks_of_a_gpu(monkeypatch):
    encode, pairs = DeviceCodec.encode, []

    def count(codec, update, *arguments):
        with CountingMode() as mode:
            encoded = encode(codec, update, *arguments)
        num_tensors = device_codec.count_tensors(layout_of(update))
        assumed = {
            "kernels": device_codec.KERNELS_PER_TENSOR * num_tensors,
            "waits": device_codec.WAITS_PER_TENSOR * num_tensors,
            "bytes": device_codec.TRANSFERS * num_bytes(layout_of(update)),
        }
        pairs.append((dict(mode.counts), assumed))
        return encoded

    monkeypatch.setattr(DeviceCodec, "encode", count)
    measure_uplink("cuda")
    counted, assumed = pairs[-1]
    assert counted == pytest.approx(assumed, rel=0.25)


@pytest.mark.parametrize(
    "error",
    [
        torch.cuda.OutOfMemoryError("CUDA out of memory. Tried to allocate 2 MiB"),
        RuntimeError("CUDA error: CUBLAS_STATUS_ALLOC_FAILED when calling `gemm`"),
        RuntimeError("cusolver error: CUSOLVER_STATUS_INTERNAL_ERROR"),
        torch.linalg.LinAlgError("cusolver error: CUSOLVER_STATUS_ALLOC_FAILED"),
        FileNotFoundError("No such file or directory: 'gcc'"),
        UserWarning("a warning that the app has turned into an error"),
        ValueError("Pointer argument cannot be accessed from Triton"),
        AssertionError(),
    ],
    ids=repr,
)
@pytest.mark.quick_cases(
    "OutOfMemoryError('CUDA out of memory. Tried to allocate 2 MiB')"
)
def test_any_failure_on_the_gpu_falls_back_to_the_cpu(
    monkeypatch: pytest.MonkeyPatch, error: Exception
) -> None:
    def raise_error(tensors: object) -> None:
        raise error

    monkeypatch.setattr("fl_lowrank.clients.device_codec._on_gpu", raise_error)
    monkeypatch.setattr(torch.cuda, "is_initialized", lambda: True)
    update = {"w": torch.randn(1 << 20)}
    with logged() as lines:
        message = DeviceCodec(make_request("f16()"), "auto").encode(update, {}, Rng(1))
    assert message == ModelCodec("f16()").encode(update, {}, Rng(1))
    assert lines == [f"{GPU_FAILED}: {type(error).__name__}: {error}"]


def test_our_own_error_is_no_failure_of_the_gpu(monkeypatch):
    monkeypatch.setattr("fl_lowrank.clients.device_codec._on_gpu", dict)
    codec = DeviceCodec(make_request("ecsq(nmse=0.1)"), "cuda")
    with logged() as lines, pytest.raises(InputError):
        codec.encode({"w": torch.full((1000,), torch.nan)}, {}, Rng(1))
    assert not lines


def test_payloads_encoded_on_a_gpu_are_on_the_cpu(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The CPU stands in for the GPU, and the payloads are still read back."""
    monkeypatch.setattr("fl_lowrank.clients.device_codec._on_gpu", dict)
    monkeypatch.setattr(torch.cuda, "is_initialized", lambda: True)
    update = {"w": torch.randn(1 << 20), "b": torch.zeros(5), "c": torch.randn(1000)}
    codec = make_request("waterfill(ratio=0.01)")
    with logged() as lines:
        found = DeviceCodec(codec, "auto").encode(update, {}, Rng(1))
    assert not lines
    expected = DeviceCodec(codec, "cpu").encode(update, {}, Rng(1))
    assert found == expected
    for name, x in expected.reconstruct(layout_of(update)).items():
        assert torch.equal(found.reconstruct(layout_of(update))[name], x)


@pytest.mark.parametrize(
    "spec",
    [
        "waterfill(ratio=0.01, nmse=0.3)",
        "topk(fraction=0.01) >> natural()",
        "powersgd(rank=2)",
        "budget(bytes=2000)",
    ],
)
@pytest.mark.quick_cases("waterfill(ratio=0.01, nmse=0.3)")
def test_no_step_mixes_tensors_of_gpu_and_cpu(
    monkeypatch: pytest.MonkeyPatch, spec: str
) -> None:
    """On a real GPU, such an error would cause a silent fallback to the CPU."""
    monkeypatch.setattr("fl_lowrank.clients.device_codec._on_gpu", on_gpu)
    rng = Rng(5)
    low = rng.child("l").normal(100, 3) @ rng.child("r").normal(3, 80)
    update = {"w": low, "v": rng.normal(60, 50), "no": 0.0 * low}
    expected, found, states = [], [], ({}, {})
    for _ in range(2):
        expected.append(
            DeviceCodec(make_request(spec), "cpu").encode(update, states[0], rng)
        )
        with SimulatedGpu(), logged() as lines:
            codec = DeviceCodec(make_request(spec), "cuda")
            found.append(codec.encode(update, states[1], rng))
        assert not lines
        states = expected[-1][1], found[-1][1]
    assert [data for data, _ in found] == [data for data, _ in expected]


def test_second_moments_are_decoded_on_their_device() -> None:
    x = Rng(5).normal(30, 20).square()
    with SimulatedGpu():
        found = received(Marginals(), on_gpu({"x": x})["x"])
    assert torch.equal(found.cpu(), received(Marginals(), x))
