"""The benchmark that compares the default settings with plain Flower."""

from dataclasses import replace

import pytest

from benchmarks import accuracy


def test_lossless_compression_trains_on_the_same_clients_as_plain_flower() -> None:
    task = replace(accuracy.TASKS["lr_decay"], num_rounds=4)
    plain = accuracy.run_task(task, 0, None)
    lossless = accuracy.run_task(task, 0, {"uplink": "identity()"})
    assert lossless.accuracy == pytest.approx(plain.accuracy, abs=0.1)


def test_the_defaults_keep_the_accuracy_under_server_momentum() -> None:
    task, seeds = accuracy.TASKS["fedavgm_digits"], range(100, 103)
    plain = [accuracy.run_task(task, seed, None) for seed in seeds]
    gap, _ = accuracy.summarize(plain, [accuracy.run_task(task, s, {}) for s in seeds])
    assert -gap <= accuracy.MAX_TASK_LOSS


def test_missed_target_sets_the_exit_code(capsys: pytest.CaptureFixture[str]) -> None:
    arguments = ["--tasks", "fedavgm_digits", "--seeds", "1", "--uplink", "topk(k=3)"]
    assert accuracy.main(arguments) == 1
    assert "fedavgm_digits" in capsys.readouterr().out
