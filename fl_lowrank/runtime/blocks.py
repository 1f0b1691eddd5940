"""Keeps blocks of bytes in one unnamed temporary file, instead of in RAM.

All blocks of a process share the file, so the number of open files does not depend on
the number of blocks. The space of a block is reused once the block is garbage
collected, and the file is closed with its last block. Having no name, the file also
disappears if the process is killed.

A forked child reads the blocks that it has inherited, and writes to a file of its own.
The parent does not reuse the space of those blocks until the child has exited.
"""

import os
import threading
import weakref
from bisect import bisect
from collections import Counter, deque
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from functools import cache
from io import BytesIO
from logging import WARNING
from pathlib import Path

from ..errors import log
from .files import name_temporary_file
from .system import (
    READ_MOVES_POSITION,
    call_around_fork,
    has_writer,
    open_unnamed_file,
    read_at,
    user_temp_folder,
)

#: The offsets at which a part of a file begins and ends.
type _Extent = tuple[int, int]


class Block:
    """Bytes in the temporary file. A copy or a pickle of a block is a `bytes`."""

    def __init__(self, file: _File, extent: _Extent) -> None:
        self._file, self._extent = file, extent
        # The app may still read the block in an exit handler.
        weakref.finalize(self, _WRITER.release, file, extent).atexit = False

    def read_into(self, buffer: memoryview) -> None:
        """Fill a buffer that has the size of the block.

        While a block exists, its file stays open and its bytes stay as they are. So
        reads need not wait for each other, for writes or for forks.
        """
        end = self._extent[1]
        with _WRITER.locked() if READ_MOVES_POSITION else nullcontext():
            while buffer:  # a single call reads at most 2 GB
                count = read_at(self._file.stream, buffer, end - len(buffer))
                if not count:
                    msg = (
                        f"expected {len(buffer)} more bytes in a temporary file in "
                        f"{self._file.folder}, found the file's end; check that disk"
                    )
                    raise OSError(msg)
                buffer = buffer[count:]

    def __len__(self) -> int:
        return self._extent[1] - self._extent[0]

    def __bytes__(self) -> bytes:
        stream = BytesIO(bytes(len(self)))  # yields bytes without a second copy
        with stream.getbuffer() as buffer:
            self.read_into(buffer)
        return stream.getvalue()

    def __reduce__(self) -> tuple[type[bytes], tuple[bytes]]:
        return bytes, (bytes(self),)


def write_block(data: memoryview) -> Block | None:
    """Write bytes to the temporary file; return None if they must stay in RAM."""
    if not data:
        return None
    folder = None
    try:
        folder = user_temp_folder("fl-lowrank").parent
        return _WRITER.write(folder, data)
    except OSError as error:
        _warn_once(folder, error.strerror)
        return None


@cache
def _warn_once(folder: Path | None, reason: str | None) -> None:
    text = (
        "fl-lowrank: cannot write a temporary file in %s (%s), so its data stay in "
        "RAM, but the server drops its clients' references, and must send them whole "
        "models; make room, or set TMPDIR to another folder"
    )
    log(WARNING, text, folder or "any folder", reason)


class _File:
    """An unnamed file, and which parts of it are in use.

    Attributes
    ----------
    blocks : set
        The extents of this process's blocks.
    children : dict
        The extents that each forked child has inherited, by the reading end of a pipe.
        The child holds the writing end, so the pipe shows when the child has exited.
    parents : list of int
        The writing ends of such pipes that this process holds.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.stream = open_unnamed_file(name_temporary_file(folder / "blocks"))
        self.blocks: set[_Extent] = set()
        self.children: dict[int, list[_Extent]] = {}
        self.parents: list[int] = []
        self._users = Counter[_Extent]()  # number of processes that may read an extent
        self._gaps: list[_Extent] = []  # sorted, and never adjacent
        self._size = 0

    def allocate(self, size: int) -> _Extent:
        """Reserve the first gap that is large enough, or else the end of the file."""
        self._release_exited_children()
        for i, (begin, end) in enumerate(self._gaps):
            if end - begin >= size:
                self._gaps[i : i + 1] = [(begin + size, end)] * (begin + size < end)
                break
        else:
            begin, self._size = self._size, self._size + size
        extent = begin, begin + size
        self.blocks.add(extent)
        self._users[extent] = 1
        return extent

    def release(self, extents: Iterable[_Extent]) -> None:
        """Record that one process no longer reads these extents."""
        for extent in extents:
            self._users[extent] -= 1
            if not self._users[extent]:
                del self._users[extent]
                self._free(*extent)

    def _free(self, begin: int, end: int) -> None:
        """Merge an extent with the gaps next to it, or cut it off the file's end."""
        gaps, i = self._gaps, bisect(self._gaps, (begin, end))
        if i < len(gaps) and gaps[i][0] == end:
            end = gaps.pop(i)[1]
        if i and gaps[i - 1][1] == begin:
            i -= 1
            begin = gaps.pop(i)[0]
        if end < self._size:
            gaps.insert(i, (begin, end))
        else:
            self._size = begin
            with suppress(OSError):  # the space is reused in any case
                self.stream.truncate(begin)

    def add_child(self) -> int:
        """Reserve all blocks for a child; return the descriptor that it must hold."""
        self._release_exited_children()
        reader, writer = os.pipe()
        self.children[reader] = list(self.blocks)
        self._users.update(self.blocks)
        return writer

    def _release_exited_children(self) -> None:
        for reader in [fd for fd in self.children if not has_writer(fd)]:
            os.close(reader)
            self.release(self.children.pop(reader))

    def close(self) -> None:
        """Close the file and its pipes; children keep their own descriptors."""
        for fd in (*self.children, *self.parents):
            with suppress(OSError):  # a daemon closes the descriptors that it inherits
                os.close(fd)
        with suppress(OSError):
            self.stream.close()


class _Writer:
    """Writes blocks to the current file, which is the only file that ever changes."""

    def __init__(self) -> None:
        self._file: _File | None = None
        self._lock = threading.Lock()
        self._released = deque[tuple[_File, _Extent]]()
        self._for_child: int | None = None  # the result of `add_child` during a fork

    @contextmanager
    def locked(self) -> Iterator[None]:
        """Exclude other threads and forks from all files."""
        try:
            with self._lock:
                yield
        finally:
            self._collect()

    def write(self, folder: Path, data: memoryview) -> Block:
        """Write a block; raise `OSError` if that fails."""
        with self.locked():
            if self._file is None or self._file.folder != folder:
                self._file = _File(folder)
            file = self._file
            extent = file.allocate(len(data))
            try:
                file.stream.seek(extent[0])
                while data:
                    data = data[file.stream.write(data) :]
            except BaseException:
                self.release(file, extent)
                raise
        return Block(file, extent)

    def release(self, file: _File, extent: _Extent) -> None:
        """Give up a block, at once or when the lock becomes free.

        This must not wait, because the garbage collector may call it in the thread that
        holds the lock.
        """
        self._released.append((file, extent))
        self._collect()

    def _collect(self) -> None:
        while self._released and self._lock.acquire(blocking=False):
            try:
                while self._released:
                    self._remove(*self._released.popleft())
            finally:
                self._lock.release()

    def _remove(self, file: _File, extent: _Extent) -> None:
        file.blocks.remove(extent)
        if not file.blocks:
            file.close()
            if file is self._file:
                self._file = None
        elif file is self._file:
            file.release([extent])

    def prepare_fork(self) -> None:
        """Take the lock, which no other thread could release in the child."""
        self._lock.acquire()
        if self._file is not None:
            try:
                self._for_child = self._file.add_child()
            except OSError:  # without a pipe, the file must never change again
                self._file = None

    def resume_parent(self) -> None:
        """Leave the pipe's writing end to the child."""
        if self._for_child is not None:
            os.close(self._for_child)
        self._end_fork()

    def resume_child(self) -> None:
        """Leave the current file to the parent, and only read it from now on."""
        if self._file is not None and self._for_child is not None:
            self._file.parents.append(self._for_child)
        self._file = None
        self._end_fork()

    def _end_fork(self) -> None:
        self._for_child = None
        self._lock.release()
        self._collect()


_WRITER = _Writer()
call_around_fork(_WRITER.prepare_fork, _WRITER.resume_parent, _WRITER.resume_child)
