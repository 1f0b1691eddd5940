"""Clients compress on the GPU if an update is large, and produce the same messages."""

import gc
import threading
import weakref

import pytest
import torch

from benchmarks.gpu import draw_matrix
from fl_lowrank import Marginals, ModelCodec, received
from fl_lowrank.clients import CompressionMod
from fl_lowrank.clients.device_codec import (
    GPU_FAILED,
    DeviceCodec,
    check_gpu,
)
from fl_lowrank.errors import InputError, SettingError
from fl_lowrank.model.codec import layout_of
from fl_lowrank.model.lazy import provide
from fl_lowrank.rng import Rng
from fl_lowrank.wire.requests import TRAIN, Request
from tests.support import simulated_gpu
from tests.support.simulated_gpu import OnGpu, SimulatedGpu, on_gpu
from tests.support.small_runs import logged

needs_no_gpu = pytest.mark.skipif(torch.cuda.is_available(), reason="has a CUDA device")


def make_request(codec: str) -> Request:
    head = TRAIN, bytes(16), 1, (1, 1), 0, 5, 1.0, 1e10
    return Request(*head, codec)


def layers(count: int, numel: int) -> dict[str, torch.Tensor]:
    return {str(i): torch.zeros(1).expand(numel) for i in range(count)}


def test_auto_takes_the_gpu_only_for_large_updates(monkeypatch):
    monkeypatch.setattr(torch.cuda, "is_initialized", lambda: True)
    codec = DeviceCodec(make_request("f16()"), "auto")
    assert codec._takes_gpu(layers(62, 180_000))  # as ResNet-18
    assert not codec._takes_gpu(layers(10, 6_000))  # as LeNet
    assert not codec._takes_gpu(layers(300, 100))
    monkeypatch.setattr(torch.cuda, "is_initialized", lambda: False)
    assert not codec._takes_gpu(layers(62, 180_000))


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


@pytest.mark.gpu
@pytest.mark.parametrize("spec", ["waterfill(nmse=0.05)", "powersgd(rank=2)"])
def test_encoding_leaves_no_memory_on_the_gpu(spec, four_threads):
    update = {str(i): draw_matrix(Rng(i), 1200, 1200) for i in range(4)}  # two shards
    torch.nn.Linear(64, 64).cuda()(torch.ones(64, 64).cuda()).sum().backward()
    torch.cuda.empty_cache()
    before = torch.cuda.memory_allocated(), torch.cuda.memory_reserved()
    with logged() as lines:
        DeviceCodec(make_request(spec), "cuda").encode(update, {}, Rng(1))
    assert not lines
    assert torch.cuda.memory_allocated() <= before[0]
    assert torch.cuda.memory_reserved() <= before[1]


@pytest.fixture
def four_threads():
    threads = torch.get_num_threads()
    torch.set_num_threads(4)
    yield
    torch.set_num_threads(threads)


@pytest.mark.parametrize("through_mod", [True, False])
@pytest.mark.parametrize("spec", ["waterfill(nmse=0.05)", "powersgd(rank=2)"])
def test_no_other_thread_touches_the_gpu(monkeypatch, four_threads, spec, through_mod):
    threads, run = set(), simulated_gpu._run

    def record_thread(*arguments):
        threads.add(threading.current_thread())
        return run(*arguments)

    def on_gpu_lazily(tensors):
        return provide(layout_of(tensors), lambda name: OnGpu(tensors[name]))

    monkeypatch.setattr(simulated_gpu, "_run", record_thread)
    monkeypatch.setattr("fl_lowrank.clients.device_codec._on_gpu", on_gpu_lazily)
    monkeypatch.setenv("FL_LOWRANK_SHARD_BYTES", "20000")
    update = {str(i): draw_matrix(Rng(i), 60, 70) for i in range(3)}
    with SimulatedGpu(), logged() as lines:
        if through_mod:
            DeviceCodec(make_request(spec), "cuda").encode(update, {}, Rng(1))
        else:
            ModelCodec(spec).encode(on_gpu(update), {}, Rng(1))
    assert not lines
    assert threads == {threading.current_thread()}


@pytest.mark.parametrize("fails", [False, True])
@pytest.mark.parametrize("spec", ["waterfill(nmse=0.05)", "powersgd(rank=2)"])
def test_the_cache_is_emptied_once_no_tensor_is_left(monkeypatch, spec, fails):
    tensors, left, run = [], [], simulated_gpu._run

    def record_result(*arguments):
        if fails and len(tensors) > 30:
            raise torch.cuda.OutOfMemoryError("CUDA out of memory")
        if isinstance(result := run(*arguments), OnGpu):
            tensors.append(weakref.ref(result))
        return result

    def empty_cache():
        left.append(sum(ref() is not None for ref in tensors))
        monkeypatch.setattr(simulated_gpu, "_run", run)

    monkeypatch.setattr(simulated_gpu, "_run", record_result)
    monkeypatch.setattr("fl_lowrank.clients.device_codec._on_gpu", on_gpu)
    monkeypatch.setattr(torch.cuda, "memory_reserved", lambda: len(tensors))
    monkeypatch.setattr(torch.cuda, "empty_cache", empty_cache)
    update = {str(i): draw_matrix(Rng(i), 60, 70) for i in range(3)}
    gc.disable()  # a reference cycle would keep its tensors until some later time
    try:
        with SimulatedGpu(), logged() as lines:
            DeviceCodec(make_request(spec), "cuda").encode(update, {}, Rng(1))
    finally:
        gc.enable()
    assert (left, len(lines)) == ([0], fails)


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
