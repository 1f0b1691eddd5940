"""The command that measures the RAM and CPU time of large models."""

import pytest

from benchmarks import whole_model
from benchmarks.tasks.large_models import Pretrained, Synthetic, parse_model
from fl_lowrank.model.shards import SHARD_BYTES_VARIABLE


def test_models_are_named_by_size_or_by_name() -> None:
    assert parse_model("openai-community/gpt2") == Pretrained("openai-community/gpt2")
    assert parse_model("125") == Synthetic(125.0)
    assert Synthetic(125.0).shapes["blocks.16.up.weight"] == (3072, 768)


def test_run_is_measured(monkeypatch: pytest.MonkeyPatch) -> None:
    pytest.importorskip("resource", reason="Windows has no resource limits")
    monkeypatch.setenv(SHARD_BYTES_VARIABLE, "1000000")
    # A run of a single round would be lossless.
    setup = whole_model.Setup(Synthetic(1.0), rounds=2, uplink="waterfill(ratio=0.01)")
    size, (found, _) = whole_model.measure(setup)
    assert 0.009 * size < found.bytes_up < 0.012 * size
    assert 0.15 * size < found.bytes_down < 0.2 * size
    assert min(found.server_bytes, found.client_bytes) > size


def test_threads_are_timed_with_the_default_uplink() -> None:
    table = whole_model.measure_threads(Synthetic(0.1), whole_model.Setup.uplink, 1)
    assert list(table.columns[0].cells) == ["encoding", "decoding"]
