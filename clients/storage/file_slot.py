"""Read and write the files that hold one client's state for one run."""

import os
import secrets
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import replace
from functools import cached_property, partial
from io import BufferedIOBase
from logging import WARNING
from pathlib import Path

from torch import Tensor

from fl_lowrank.errors import WireError
from fl_lowrank.feedback import named
from fl_lowrank.feedback_state.client import ClientState, commit_or_roll_back
from fl_lowrank.flower.internals import log
from fl_lowrank.model.lazy import LazyTensors, Source, read_tensor, select, sources_of
from fl_lowrank.model.shards import shard_bytes
from fl_lowrank.runtime.files import write_atomically
from fl_lowrank.wire.framing import CHECKSUM_SIZE, verify_file_checksum
from fl_lowrank.wire.payloads import TensorLayout
from fl_lowrank.wire.requests import Request

from . import locked_files, state_format
from .base import Slot
from .cleanup import BEFORE, STATE

_SAVE_FAILED = (
    "CompressionMod: cannot save %s; training continues without saving the state of "
    "%s. Make room, or set %s to another folder"
)
#: Folders and runs for which this process has already logged a failed save.
_logged_failures: set[tuple[Path, bytes]] = set()


#: A file's first bytes include the random ID of its body.
_IDENTIFYING_BYTES = 64
#: The states that were read within `limit_reads`, by their file and its version.
_reads = ContextVar[dict[tuple[Path, str], ClientState]]("reads")


@contextmanager
def limit_reads() -> Iterator[None]:
    """Read each state file's body only once, however often the block opens it."""
    token = _reads.set({})
    try:
        yield
    finally:
        _reads.reset(token)


class _PreviousTensors(LazyTensors):
    """The tensors of a previous state file, which is opened on first access.

    Accessing a tensor raises `WireError` if the file is missing or corrupted.
    """

    def __init__(self, names: list[str], read: Callable[[], ClientState]) -> None:
        self._names, self._read = names, read

    @cached_property
    def sources(self) -> Mapping[str, Source]:  # type: ignore[override]  # read-only
        """The tensors of the file; see `LazyTensors`."""
        try:
            return sources_of(select(self._read().tensors, self._names))
        except (OSError, KeyError) as error:
            raise WireError(f"memory: {error}") from error

    def __iter__(self) -> Iterator[str]:
        return iter(self._names)

    def __len__(self) -> int:
        return len(self._names)


def _read_body(
    path: Path, head: state_format.Header, file: BufferedIOBase, *, verify: bool = True
) -> ClientState:
    """Read the body of an open state file; a large one's tensors are read on access.

    Each access opens the file again, because Windows cannot replace an open file.
    """
    if head.body_size <= shard_bytes():
        return state_format.read_body(head, file)
    if verify:
        verify_file_checksum(file, head.body_size - CHECKSUM_SIZE, "memory")
    begin = file.tell()
    file.seek(0)
    start = file.read(_IDENTIFYING_BYTES)
    file.seek(begin)

    def load(offset: int, layout: TensorLayout) -> Tensor:
        try:
            with locked_files.open_regular_file(path) as again:
                if again.read(len(start)) != start:
                    raise OSError("another request has replaced it")
                again.seek(offset)
                return read_tensor(again, layout)
        except OSError as error:
            raise WireError(f"memory: cannot read {path} again: {error}") from error

    return state_format.index_body(head, file, load)


class FileSlot(Slot):
    """A state file and its two optional companion files.

    The ``.state`` file holds a newer protocol state. The ``.before`` file is a hard
    link to the previous state file. It provides the tensors to roll back to if an
    update is lost, so that these tensors need not be written twice.

    If a file cannot be saved, a warning names ``setting``, which selects the folder.
    """

    def __init__(
        self, path: Path, owner: str, fid: bytes, durable: bool, setting: str
    ) -> None:
        self.memory = None
        self.path = path
        self.setting = setting
        self._owner = owner
        self._fid = fid
        self._durable = durable
        self._ident = ""
        self._earlier = ""

    @property
    def _state_path(self) -> Path:
        return self.path.with_suffix(STATE)

    @property
    def _before_path(self) -> Path:
        return self.path.with_suffix(BEFORE)

    def load(self) -> None:
        """Read the state; if it is unreadable, log a warning and treat it as lost."""
        try:
            head, self.memory = self.read()
            self._ident, self._earlier = head.ident, head.earlier
        except FileNotFoundError:
            pass
        except (WireError, OSError) as error:
            msg = (
                "CompressionMod: the state of %s in %s is lost (%s); the client "
                "continues with a new state"
            )
            log(WARNING, msg, self._owner, self.path, error)

    def read(
        self, *, with_body: bool = True, verify: bool = True
    ) -> tuple[state_format.Header, ClientState | None]:
        """Read and validate the state, combined with the newest protocol state."""
        with locked_files.open_regular_file(self.path) as file:
            head = self._read_header(file)
            with (
                suppress(FileNotFoundError),
                locked_files.open_regular_file(self._state_path) as state_file,
            ):
                newer = self._read_header(state_file)
                # A header with another ID is left over from an earlier body.
                if newer.ident == head.ident:
                    head = replace(head, client_state=newer.client_state)
            if not with_body:
                return head, None
            bodies = _reads.get({})
            key = self.path, f"{head.ident} {head.client_state.seen}"
            if key not in bodies:
                bodies[key] = _read_body(self.path, head, file, verify=verify)
            client_state = bodies[key]
        if head.earlier:
            # With this slot, a reference cycle would keep the state in RAM.
            reader = FileSlot(
                self.path, self._owner, self._fid, self._durable, self.setting
            )
            read = partial(reader._read_previous, head.earlier)
            client_state = replace(
                client_state, before=_PreviousTensors(head.names, read)
            )
        return head, client_state

    def commit_in_header(self, request: Request) -> bool:
        """Commit without reading the body, if it stays valid; return whether it does.

        A residual is stored as if its update were applied. The body is verified by the
        next request that reads it.
        """
        head, _ = self.read(with_body=False)
        stored = head.client_state
        last_update = stored.pending[0] if stored.pending else stored.base
        if (
            request.applied != last_update  # a rollback or a reset changes the tensors
            or request.feedback != stored.feedback
            or named(request.feedback).has_share
            or head.payload_size > 0  # the commit must decode that payload
        ):
            return False
        self.memory = stored
        self._ident = head.ident
        self.save(commit_or_roll_back(stored, request, {}))
        return True

    def _read_previous(self, ident: str) -> ClientState:
        with locked_files.open_regular_file(self._before_path) as file:
            head = self._read_header(file)
            if head.ident != ident:
                msg = f"memory: expected the file with id {ident}, found {head.ident}"
                raise WireError(msg)
            return _read_body(self._before_path, head, file)

    def save(self, client_state: ClientState) -> None:
        """Write the complete state, or only the header if the body is unchanged."""
        is_new = self.memory is None or not _same_body(self.memory, client_state)
        path = self.path if is_new else self._state_path
        ident = secrets.token_hex(16) if is_new else self._ident
        earlier = ""
        if is_new and client_state.before:
            earlier = self._keep_rollback_file(client_state.before)
        parts = state_format.serialize_state(
            client_state,
            owner=self._owner,
            ident=ident,
            with_body=is_new,
            earlier=earlier,
        )
        try:
            locked_files.make_folder(path.parent, durable=self._durable)
            write_atomically(path, parts, durable=self._durable)
        except OSError as error:
            place = self.path.parent.parent, self._fid
            if place not in _logged_failures:
                _logged_failures.add(place)
                refusal = (
                    f"{path} of {parts.num_bytes} bytes ({error.strerror or error})"
                )
                log(WARNING, _SAVE_FAILED, refusal, self._owner, self.setting)
            return
        if is_new:
            with suppress(OSError):  # a leftover is ignored, since its id differs
                self._state_path.unlink(missing_ok=True)
                if not earlier:
                    self._before_path.unlink(missing_ok=True)
            self._earlier = earlier
        self.memory, self._ident = client_state, ident
        if is_new and isinstance(client_state.tensors, LazyTensors):
            with suppress(WireError, OSError):  # refer to the new file, not the old one
                _, self.memory = self.read(verify=False)

    def _keep_rollback_file(self, before: Mapping[str, Tensor]) -> str:
        """Keep the file that holds these tensors, and return its id; "" if none does.

        That file is the current state file or, if the last update was lost, the
        ``.before`` file.
        """
        if self.memory is None:
            return ""
        if _is_subset(before, self.memory.tensors):
            with suppress(OSError):  # some file systems have no hard links
                self._before_path.unlink(missing_ok=True)
                os.link(self.path, self._before_path)
                return self._ident
        elif self._earlier and _is_subset(before, self.memory.before or {}):
            return self._earlier
        return ""

    def _read_header(self, file: BufferedIOBase) -> state_format.Header:
        head = state_format.read_header(file)
        if (head.owner, head.client_state.run_id) != (self._owner, self._fid):
            msg = (
                f"memory: expected the state of {self._owner} in run "
                f"{self._fid.hex()}, found that of {head.owner} in run "
                f"{head.client_state.run_id.hex()}; do not copy state files between "
                "clients"
            )
            raise WireError(msg)
        return head


def _same_body(before: ClientState, after: ClientState) -> bool:
    """Return whether the tensors are the same objects, and no new payload is pending.

    `ClientState.before` is ignored once the pending update is committed or rolled back.
    """
    return (
        _same_tensors(before.tensors, after.tensors)
        and _same_tensors(before.state, after.state)
        and before.findings == after.findings
        and before.first_copies == after.first_copies
        and (
            after.pending is None
            or (
                after.pending == before.pending
                and _same_tensors(before.before or {}, after.before or {})
            )
        )
    )


def _same_tensors(a: Mapping[str, Tensor], b: Mapping[str, Tensor]) -> bool:
    return list(a) == list(b) and _is_subset(a, b)


def _is_subset(tensors: Mapping[str, Tensor], others: Mapping[str, Tensor]) -> bool:
    known = sources_of(others)
    return all(known.get(name) is x for name, x in sources_of(tensors).items())
