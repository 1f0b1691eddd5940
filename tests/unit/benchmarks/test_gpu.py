"""`make gpu` cannot pass on the CPU."""

import pytest
import torch

from benchmarks import gpu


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


WARNING_TESTS = """
import warnings
import pytest
import torch
from fl_lowrank.research.averaging import CompressedMean

pytestmark = pytest.mark.gpu
torch.cuda.is_available = lambda: True

def test_foreign():
    warnings.warn("compiling a kernel")

def test_unused_rule():
    CompressedMean({"w": torch.zeros(3)}, "missing*: f16(); *: f16()", rank=0)
"""


def test_the_report_lists_other_packages_warnings(tmp_path, monkeypatch):
    tests, report = tmp_path / "test_warning.py", tmp_path / "report.md"
    tests.write_text(WARNING_TESTS)
    options = "-c", "pyproject.toml", "-p", "tests.conftest"
    monkeypatch.setattr(gpu, "TESTS", (*options, str(tests)))
    monkeypatch.setattr(gpu, "check_devices", str)
    monkeypatch.setattr(gpu, "time_uplink", lambda: "")
    monkeypatch.setattr(gpu, "train_on_ray", {}.popitem)
    assert gpu.main(["--out", str(report)]) == 1
    text = report.read_text()
    assert "1 failed, 1 passed, 1 warning" in text
    assert text.endswith("\n- test_warning.py:11: UserWarning: compiling a kernel\n")
    assert "| KeyError: 'popitem(): dictionary is empty' |" in text
