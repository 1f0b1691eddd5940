"""MPS tensors are compressed on the CPU, to the same bytes as CPU tensors."""

from dataclasses import dataclass
from typing import Any

import pytest
import torch
from torch import Tensor

import fl_lowrank as fll
from fl_lowrank.rng import Rng, stream
from fl_lowrank.tools import allocate, report
from fl_lowrank.types import Compressor, Payload, State
from tests.support.instances import INSTANCES

aten = torch.ops.aten


class OnMps(Tensor):
    """A tensor that reports the MPS device, and supports only copies to and from CPU.

    It is stricter than real MPS, and needs no Apple hardware.
    """

    data_on_cpu: Tensor

    @staticmethod
    def __new__(cls, x: Tensor) -> OnMps:
        assert x.dtype != torch.float64, "MPS has no float64"
        new = Tensor._make_wrapper_subclass(cls, x.shape, dtype=x.dtype, device="mps")
        new.data_on_cpu = x
        return new

    @classmethod
    def __torch_dispatch__(
        cls, func: Any, types: Any, args: Any = (), kwargs: Any = None
    ) -> Tensor:
        if func is aten.detach.default:
            return OnMps(args[0].data_on_cpu)
        assert func is aten._to_copy.default, f"{func} ran on MPS"
        assert kwargs["device"].type == "cpu"
        assert kwargs.get("dtype", args[0].dtype) == args[0].dtype
        return args[0].data_on_cpu.clone()

    def copy_(self, other: Tensor, non_blocking: bool = False) -> OnMps:
        self.data_on_cpu.copy_(other)
        return self


def on_mps(tensors: dict[str, Tensor]) -> dict[str, Tensor]:
    return {n: x if x.dtype == torch.float64 else OnMps(x) for n, x in tensors.items()}


X = stream(1).normal(24, 20)
UPDATE = {"weight": X, "bias": stream(2).normal(24), "frozen": torch.zeros(5)}


@pytest.mark.parametrize("compressor", INSTANCES, ids=str)
def test_every_compressor_encodes_mps_tensors(compressor: Compressor) -> None:
    state = compressor.init(tuple(X.shape))
    expected, _ = compressor.encode(X, state, stream(0))
    found, _ = compressor.encode(OnMps(X), on_mps(state), stream(0))
    assert fll.pack(found) == fll.pack(expected)


@pytest.mark.parametrize("spec", ["qsgd(levels=4)", "waterfill(ratio=0.1)"])
def test_encode_all_accepts_mps_tensors(spec: str) -> None:
    compressor = fll.parse(spec)
    expected, _ = compressor.encode_all([X, 2 * X], {}, stream(0))
    found, _ = compressor.encode_all([OnMps(X), OnMps(2 * X)], {}, stream(0))
    assert fll.pack(found) == fll.pack(expected)


def test_custom_compressor_receives_cpu_tensors() -> None:
    @dataclass(frozen=True)
    class Doubling(fll.Identity):
        def encode(self, x: Tensor, state: State, rng: Rng) -> tuple[Payload, State]:
            return super().encode(2 * x.double(), state, rng)

    payload, _ = Doubling().encode(x=OnMps(X), state={}, rng=stream(0))
    assert torch.equal(fll.decode(payload), 2 * X.double())


@pytest.mark.parametrize("spec", ["waterfill(nmse=0.1)", "budget(bytes=400)"])
def test_model_codec_accepts_mps_tensors(spec: str) -> None:
    codec = fll.ModelCodec(spec)
    expected, _ = codec.encode(UPDATE, {}, stream(0))
    found, _ = codec.encode(on_mps(UPDATE), {}, stream(0))
    assert found == expected


def test_compressed_mean_keeps_its_residual_on_the_cpu(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    to = Tensor.to

    def to_simulated_device(x: Tensor, *args: Any, **kwargs: Any) -> Tensor:
        is_mps = any(isinstance(a, torch.device) and a.type == "mps" for a in args)
        return OnMps(x) if is_mps else to(x, *args, **kwargs)

    monkeypatch.setattr(Tensor, "to", to_simulated_device)
    spec = "*: topk(fraction=0.2) >> natural()"
    plain = fll.CompressedMean(UPDATE, spec, rank=0)
    apple = fll.CompressedMean(on_mps(UPDATE), spec, rank=0)
    for _ in range(3):
        expected = plain.decode([plain.encode(UPDATE)])
        found = apple.decode([apple.encode(on_mps(UPDATE))])
        for name, x in found.items():
            assert x.is_mps
            assert torch.equal(x.cpu(), expected[name])


def test_accumulate_adds_to_an_mps_tensor() -> None:
    payload, _ = fll.parse("topk(k=9)").encode(X, {}, stream(0))
    total = OnMps(torch.ones_like(X))
    fll.accumulate([payload], [2.0], total)
    assert torch.equal(total.cpu(), 1 + 2 * fll.decode(payload))


def test_reports_accept_mps_tensors() -> None:
    update, spec = on_mps(UPDATE), "ecsq(nmse=0.1)"
    assert report.model_report(update, spec) == report.model_report(UPDATE, spec)
    assert report.measure(spec, OnMps(X)).nmse == report.measure(spec, X).nmse


def test_allocation_accepts_mps_tensors() -> None:
    update = on_mps(UPDATE)
    assert allocate.settings(update, 400) == allocate.settings(UPDATE, 400)
