"""`make gpu` cannot pass on the CPU."""

import pytest
import torch

from benchmarks import gpu

pytestmark = pytest.mark.ci


def test_the_command_fails_without_a_gpu(tmp_path):
    assert gpu.main(["--out", str(tmp_path / "report.md")]) == 1
    assert "| Devices | FAILED |" in (tmp_path / "report.md").read_text()


def test_a_fallback_to_the_cpu_is_a_failure(monkeypatch):
    def fail(tensors):
        raise RuntimeError("CUDA error: no kernel image")

    monkeypatch.setattr(gpu, "_build_resnet", lambda: torch.nn.Linear(100, 100))
    monkeypatch.setattr("fl_lowrank.clients.device_codec._on_gpu", fail)
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "reset_peak_memory_stats", lambda: None)
    with pytest.raises(gpu.StepError, match="no kernel image"):
        gpu.time_uplink()
