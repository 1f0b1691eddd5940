"""The memory of a sum, which is given back piece by piece while the rest is in use."""

from __future__ import annotations

import errno
import mmap
import sys
from pathlib import Path

import pytest
import torch
from torch import Tensor

from fl_lowrank import TensorLayout
from fl_lowrank.model.compressed_sum import UpdateSum


def sum_of_ones(numel: int) -> tuple[UpdateSum, Tensor]:
    sums = UpdateSum({"w": TensorLayout((numel,), torch.float32)})
    total = sums.finalize()[0]["w"]
    assert total.shape == (numel,)
    assert total.dtype == torch.float64
    assert not total.any()
    total += 1.0
    return sums, total


def resident_bytes() -> int:
    return mmap.PAGESIZE * int(Path("/proc/self/statm").read_text().split()[1])


@pytest.mark.parametrize("numel", [0, 1, 1000, 2**18])
def test_a_sum_of_any_size(numel: int) -> None:
    assert float(sum_of_ones(numel)[1].sum()) == numel


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_released_part_frees_memory_and_keeps_the_rest() -> None:
    numel, size = 2**22, 2**25
    sums, total = sum_of_ones(numel)
    full = resident_bytes()
    half = numel // 2
    sums.release_buffer(total[3:half])
    assert resident_bytes() <= full - 0.45 * size
    assert bool((total[:3] == 1.0).all())
    assert bool((total[half:] == 1.0).all())


def test_less_than_a_page_is_kept() -> None:
    sums, total = sum_of_ones(4096)
    sums.release_buffer(total[1:500])
    assert bool((total == 1.0).all())


def test_a_total_outlives_its_sum() -> None:
    assert sum_of_ones(4096)[1][7:9].tolist() == [1.0, 1.0]


def test_buffer_works_without_madvise_support(monkeypatch: pytest.MonkeyPatch) -> None:
    """MADV_HUGEPAGE is an option of the kernel; Python has its name in any case."""

    class Refusing(mmap.mmap):
        def madvise(self, *advice: int) -> None:
            raise OSError(errno.EINVAL, "Invalid argument")

    monkeypatch.setattr(mmap, "mmap", Refusing)
    sums, total = sum_of_ones(4096)
    sums.release_buffer(total[:2048])
    assert bool((total[2048:] == 1.0).all())
