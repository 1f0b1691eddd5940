"""All blocks of a process share one temporary file, also across forks."""

import copy
import multiprocessing
import os
import pickle
import random
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest

from fl_lowrank.runtime import blocks
from fl_lowrank.runtime.blocks import Block, write_block
from tests.support.platforms import posix_only

pytestmark = pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
needs_fork = posix_only("Windows has no fork")


@pytest.fixture(autouse=True)
def _new_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TMPDIR", str(tmp_path))


def write(data: bytes) -> Block:
    block = write_block(memoryview(data))
    assert block is not None
    return block


def measure_file(block: Block) -> int:
    return os.fstat(block._file.stream.fileno()).st_size


@contextmanager
def forked(check: Callable[[], bool]) -> Iterator[None]:
    """Fork a child, which runs a check once the parent has left the context."""
    context = multiprocessing.get_context("fork")
    has_ended = context.Event()
    child = context.Process(
        target=lambda: os._exit(0 if has_ended.wait(30) and check() else 1), daemon=True
    )
    child.start()
    yield
    has_ended.set()
    child.join(30)
    assert child.exitcode == 0


def test_blocks_share_a_file_that_is_closed_with_the_last(tmp_path: Path) -> None:
    kept = [write(bytes([i]) * 10) for i in range(200)]
    (stream,) = {block._file.stream for block in kept}
    del kept[1:]
    assert bytes(kept[0]) == bytes(10)
    assert measure_file(kept[0]) == 10
    kept.clear()
    assert stream.closed
    assert not list(tmp_path.iterdir())


def test_adjacent_gaps_are_reused_together() -> None:
    kept = {name: write(name.encode() * 10) for name in "abcde"}
    del kept["b"], kept["d"], kept["c"]
    kept["f"] = write(b"f" * 30)
    assert measure_file(kept["f"]) == 50
    assert b"".join(map(bytes, kept.values())) == b"a" * 10 + b"e" * 10 + b"f" * 30


def test_threads_write_read_and_drop_blocks() -> None:
    first = write(b"x")

    def replace_blocks(seed: int) -> None:
        rng, kept = random.Random(seed), dict[int, tuple[bytes, Block]]()
        for _ in range(300):
            data = rng.randbytes(rng.randrange(1, 100))
            kept[rng.randrange(8)] = data, write(data)
            assert all(bytes(block) == data for data, block in kept.values())

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(replace_blocks, range(4)))
    assert measure_file(first) == 1


def test_block_can_die_while_its_thread_holds_the_lock() -> None:
    """The garbage collector may run at any time."""
    block = write(b"x")
    stream = block._file.stream
    with blocks._WRITER.locked():
        del block
    assert stream.closed


def test_copies_of_a_block_are_bytes() -> None:
    block = write(b"abc")
    assert copy.deepcopy(block) == pickle.loads(pickle.dumps(block)) == b"abc"


@needs_fork
def test_parent_reuses_space_only_after_its_child_has_exited() -> None:
    first, kept = write(b"x"), [write(b"a" * 10)]
    with forked(lambda: bytes(kept[0]) == b"a" * 10):
        kept.clear()
        for _ in range(3):  # the child does not reserve the space of later blocks
            assert measure_file(write(b"b" * 10)) == 21
    assert measure_file(write(b"c" * 10)) == 11
    assert not first._file.children


@needs_fork
def test_child_does_not_change_the_file_of_its_parent() -> None:
    kept = [write(b"x"), write(b"a" * 10)]

    def replace_block() -> bool:
        kept.pop()
        return bytes(write(b"c" * 30)) == b"c" * 30 and bytes(kept[0]) == b"x"

    with forked(replace_block):
        kept.append(write(b"b" * 10))
    assert b"".join(map(bytes, kept)) == b"x" + b"a" * 10 + b"b" * 10


@needs_fork
def test_reading_does_not_use_the_position_that_a_child_shares() -> None:
    first, second = write(b"a" * 10), write(b"b" * 10)
    with forked(lambda: bytes(first) == b"a" * 10):
        pass
    assert second._file.stream.tell() == 20


@needs_fork
def test_fork_waits_for_a_thread_that_holds_the_lock() -> None:
    block = write(b"a")
    blocks._WRITER._lock.acquire()
    threading.Timer(0.05, blocks._WRITER._lock.release).start()
    with forked(lambda: bytes(block) == b"a"):
        assert bytes(block) == b"a"


@needs_fork
def test_forks_between_writes_open_no_further_files() -> None:
    kept, counts = list[Block](), set[int]()
    for _ in range(4):
        kept.append(write(b"a"))
        with forked(lambda: bytes(kept[-1]) == b"a"):
            counts.add(len(kept[0]._file.children))
    assert counts == {1}
    assert len({block._file for block in kept}) == 1


@pytest.mark.parametrize("moves_position", [False, True], ids=["posix", "windows"])
def test_reads_take_turns_only_if_they_share_a_position(moves_position, monkeypatch):
    block, read_at, is_locked = write(b"abc"), blocks.read_at, []

    def read(*arguments):
        is_locked.append(blocks._WRITER._lock.locked())
        return read_at(*arguments)

    monkeypatch.setattr(blocks, "READ_MOVES_POSITION", moves_position)
    monkeypatch.setattr(blocks, "read_at", read)
    assert (bytes(block), is_locked) == (b"abc", [moves_position])
