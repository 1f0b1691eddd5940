"""The command that times a language model's rounds on a real SuperLink."""

import time
from pathlib import Path

import psutil
import pytest
import torch

from benchmarks import large_rounds
from benchmarks.tools.process_monitor import ProcessMonitor
from tests.support.platforms import posix_only


def test_the_monitor_counts_only_its_interval() -> None:
    def wait_for_sample() -> None:
        count = len(monitor._timestamps) + 2  # the next one may already have begun
        while len(monitor._timestamps) < count:
            time.sleep(0.01)

    def compute() -> None:
        wait_for_sample()
        until = time.process_time() + 0.3
        while time.process_time() < until:
            pass
        wait_for_sample()

    with ProcessMonitor([psutil.Process()]) as monitor:
        compute()
        begin, cpu_begin = time.monotonic(), time.process_time()
        compute()
        end, used = time.monotonic(), time.process_time() - cpu_begin
        compute()
    assert monitor.count_cpu_seconds(begin, end) == pytest.approx(used, abs=0.1)
    resident = psutil.Process().memory_info().rss
    assert monitor.find_peak_bytes(begin, end) == pytest.approx(resident, rel=0.1)


def save_small_model(folder: Path) -> int:
    """Save a GPT-2 whose tokens are bytes, and return the size of its weights."""
    from tokenizers.pre_tokenizers import ByteLevel
    from transformers import GPT2Config, GPT2LMHeadModel, GPT2Tokenizer

    vocabulary = {token: i for i, token in enumerate(sorted(ByteLevel.alphabet()))}
    tokenizer = GPT2Tokenizer(vocabulary, [])
    tokenizer.save_pretrained(folder)
    torch.manual_seed(0)
    config = GPT2Config(
        vocab_size=len(tokenizer), n_positions=64, n_embd=192, n_layer=2, n_head=2
    )
    model = GPT2LMHeadModel(config)
    model.save_pretrained(folder)
    return sum(x.nbytes for x in model.parameters())


@posix_only("the clients' processes are forks")
@pytest.mark.timeout(1800)
def test_each_round_has_its_own_bytes_and_times(tmp_path: Path) -> None:
    size = save_small_model(tmp_path / "model")
    setup = large_rounds.Setup(
        mbit=100, database=True, model=str(tmp_path / "model"), rounds=2
    )
    (tmp_path / "run").mkdir()
    text = "Now is the winter of our discontent.\n" * 300
    first, second = large_rounds.measure(setup, tmp_path / "run", text)
    assert (tmp_path / "run" / "state.db").is_file()
    assert 0.1 * size < first.down < 0.5 * size  # the compressed initial model
    for found in first, second:
        assert 0.005 * size < found.up < 0.25 * size
        assert 0.0 < found.superlink_seconds < found.seconds
        assert found.superlink_bytes > 10**7
    assert second.loss < first.loss
