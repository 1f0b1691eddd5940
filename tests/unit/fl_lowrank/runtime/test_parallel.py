"""`map_in_threads` keeps the order, and leaves PyTorch's thread count as it is."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from threading import get_ident

import numpy as np
import pytest
import torch

from fl_lowrank.runtime import parallel
from fl_lowrank.runtime.parallel import map_in_threads
from tests.support.platforms import posix_only


@pytest.fixture(autouse=True)
def _four_threads() -> Iterator[None]:
    before = torch.get_num_threads()
    torch.set_num_threads(4)
    yield
    torch.set_num_threads(before)


def count_threads_of_new_thread(_: object = None) -> int:
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(torch.get_num_threads).result()


@posix_only("a worker cannot be limited to its share of the threads")
def test_results_come_in_order_and_cores_are_shared() -> None:
    def work(i: int) -> tuple[int, int]:
        return i, torch.get_num_threads()

    assert list(map_in_threads(work, range(50), 8)) == [(i, 1) for i in range(50)]
    large = 2**27  # only two items of this size may be in flight
    assert list(map_in_threads(work, range(5), large)) == [(i, 2) for i in range(5)]


def test_threads_of_the_app_keep_their_count() -> None:
    assert list(map_in_threads(count_threads_of_new_thread, range(8), 8)) == [4] * 8
    with pytest.raises(ZeroDivisionError):
        list(map_in_threads(lambda i: 1 // i, [1, 0, 2], 8))
    assert torch.get_num_threads() == count_threads_of_new_thread() == 4


def test_few_workers_run_if_they_cannot_be_limited(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(parallel, "find_thread_limiters", tuple)
    found = list(map_in_threads(lambda i: (i, get_ident()), range(50), 8))
    assert [i for i, _ in found] == list(range(50))
    assert len({thread for _, thread in found}) <= 2


@pytest.mark.parametrize("most", [1, 4])
def test_settings_do_not_depend_on_the_number_of_workers(most: int) -> None:
    def read_settings(_: int) -> tuple[object, ...]:
        modes = torch.is_grad_enabled(), torch.is_inference_mode_enabled()
        return *modes, torch.is_autocast_enabled("cpu"), np.geterr()["over"]

    with torch.inference_mode(), torch.autocast("cpu"), np.errstate(all="raise"):
        found = set(map_in_threads(read_settings, range(8), 8, most))
    assert found == {(False, False, False, "ignore")}
