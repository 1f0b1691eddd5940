"""Transfer a file over HTTP or HTTPS, and continue after an interruption."""

from __future__ import annotations

import math
import re
import ssl
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from email.utils import mktime_tz, parsedate_tz
from http import HTTPStatus
from http.client import HTTPException, HTTPResponse
from pathlib import Path
from typing import IO, Any, NamedTuple
from urllib.error import HTTPError, URLError
from urllib.parse import urlsplit
from urllib.request import HTTPRedirectHandler, Request, build_opener

from ..errors import SimulationError

#: How long a server may send nothing. A slow download may take any time.
_TIMEOUT_SECONDS = 30.0
#: The pause before each retry.
_PAUSE_SECONDS = (1.0, 2.0, 4.0)
#: The longest pause for which a server can ask with ``Retry-After``.
_MAX_PAUSE_SECONDS = 120.0
#: A server must not fill the disk. The largest file, that of CIFAR-10, has 170 MB.
_MAX_BYTES = 10**9
_CHUNK_BYTES = 2**16
_MAX_REASON_LENGTH = 300
_SECONDS = re.compile(r"[0-9]+(\.[0-9]+)?")
_CONTENT_RANGE = re.compile(r"bytes (\d{1,18})-\d+/(?:(\d{1,18})|\*)", re.IGNORECASE)


class _TransientError(SimulationError):
    """A failure after which another attempt may succeed, in `retry_after` seconds."""

    def __init__(self, message: str, retry_after: float = 0.0) -> None:
        super().__init__(message)
        self.retry_after = retry_after


class _Span(NamedTuple):
    """The offset of an answer's content in the file, and the file's size if known."""

    start: int
    total: int | None


class _SafeRedirects(HTTPRedirectHandler):
    """Follows a redirect only to HTTPS, or from HTTP to HTTP."""

    def redirect_request(
        self,
        req: Request,
        fp: IO[bytes],
        code: int,
        msg: str,
        headers: Any,
        newurl: str,
    ) -> Request | None:
        if urlsplit(newurl).scheme not in ("https", req.type):
            fp.close()
            raise SimulationError(
                f"expected a redirect to HTTPS, found one to {newurl}"
            )
        return super().redirect_request(req, fp, code, msg, headers, newurl)


def fetch_file(address: str, path: Path, check: Callable[[Path], None]) -> None:
    """Save the file at an address, with retries after a cut, a timeout, 429 or 5xx.

    A retry asks only for the missing bytes, and does not count if the file has grown
    beyond its largest size so far. It waits as long as ``Retry-After`` asks, up to a
    limit. `check` must raise `SimulationError` if the file is invalid. After any error,
    the caller should delete the file.
    """
    path.write_bytes(b"")
    largest_size = num_retries = 0
    while True:
        try:
            _complete_file(address, path, check)
            return
        except _TransientError as error:
            if (size := path.stat().st_size) > largest_size:
                largest_size, pause, action = size, _PAUSE_SECONDS[0], "continuing"
            elif num_retries < len(_PAUSE_SECONDS):
                pause = _PAUSE_SECONDS[num_retries]
                num_retries += 1
                action = f"retry {num_retries} of {len(_PAUSE_SECONDS)}"
            else:
                raise
            if error.retry_after > pause:
                pause = min(error.retry_after, _MAX_PAUSE_SECONDS)
                action += f" in {math.ceil(pause)} s"
            reason = describe_failure(error)
            print(f"Download failed ({reason}); {action}", file=sys.stderr)
            time.sleep(pause)


def describe_failure(error: Exception) -> str:
    """Return an error as one short, printable line, since it may quote the server."""
    text = (str(error) or type(error).__name__)[:_MAX_REASON_LENGTH]
    return "".join(c if c.isprintable() else " " for c in text).strip(". ")


def _complete_file(address: str, path: Path, check: Callable[[Path], None]) -> None:
    """Make one attempt to fetch the rest of a file, and check the result."""
    span = _fetch_rest(address, path)
    size = path.stat().st_size
    if span.total is not None and size < span.total:
        raise _TransientError(
            f"expected {span.total:,} bytes, found the end of the answer after {size:,}"
        )
    try:
        check(path)
    except SimulationError as error:
        if span.total is not None:  # otherwise, a cut looks like the end of the file
            if span.start == 0:
                raise
            path.write_bytes(b"")  # the parts may not belong together
        raise _TransientError(str(error)) from error


def _fetch_rest(address: str, path: Path) -> _Span:
    """Append the bytes that a file lacks, or start again if the server sends all."""
    size = path.stat().st_size
    answer = _request_rest(address, size)
    if answer is None:
        return _Span(size, size)
    with answer, path.open("r+b") as file:
        span = _read_span(answer)
        if span is None or span.start > size:
            file.truncate(0)  # so that the next attempt asks for the whole file
            found = answer.headers.get("Content-Range")
            raise _TransientError(
                f"expected the bytes from {size:,} on, found Content-Range {found!r}"
            )
        _check_size(span.total or 0)
        file.truncate(file.seek(span.start))
        with _show_progress(span) as advance:
            while chunk := _read_chunk(answer):
                _check_size(file.tell() + len(chunk))
                advance(file.write(chunk))
    return span


def _request_rest(address: str, size: int) -> HTTPResponse | None:
    """Ask for the bytes after the first `size`; return None if the server has none."""
    request = Request(address, headers={"User-Agent": "fl-lowrank"})
    if size:
        request.add_header("Range", f"bytes={size}-")
    opener = build_opener(_SafeRedirects)
    try:
        answer: HTTPResponse = opener.open(request, timeout=_TIMEOUT_SECONDS)
    except HTTPError as error:
        error.close()
        if size and error.code == HTTPStatus.REQUESTED_RANGE_NOT_SATISFIABLE:
            return None
        is_busy = error.code == HTTPStatus.TOO_MANY_REQUESTS
        if error.code < HTTPStatus.INTERNAL_SERVER_ERROR and not is_busy:
            raise
        retry_after = _parse_retry_after(error.headers.get("Retry-After", ""))
        raise _TransientError(describe_failure(error), retry_after) from error
    except (OSError, HTTPException) as error:
        reason = error.reason if isinstance(error, URLError) else error
        # A host that was reached before may return. A machine without a network, or an
        # invalid certificate, should cost the user no time.
        if not size and not _is_interruption(reason):
            raise
        raise _TransientError(describe_failure(error)) from error
    return answer


def _parse_retry_after(header: str) -> float:
    """Return the seconds that a header gives as a number or a date; 0 if invalid."""
    if _SECONDS.fullmatch(header.strip()):
        return float(header)
    try:
        date = parsedate_tz(header)
        return 0.0 if date is None else mktime_tz(date) - time.time()
    except (ValueError, OverflowError):
        return 0.0


def _is_interruption(error: object) -> bool:
    kinds = TimeoutError, ConnectionError, ssl.SSLEOFError, HTTPException
    return isinstance(error, kinds) and not isinstance(error, ConnectionRefusedError)


def _read_span(answer: HTTPResponse) -> _Span | None:
    """Return the part of the file that an answer holds; None if that is not stated."""
    if answer.status != HTTPStatus.PARTIAL_CONTENT:
        return _Span(0, answer.length)
    found = _CONTENT_RANGE.fullmatch(answer.headers.get("Content-Range", "").strip())
    if found is None:
        return None
    return _Span(int(found[1]), int(found[2]) if found[2] else None)


def _read_chunk(answer: HTTPResponse) -> bytes:
    try:
        return answer.read1(_CHUNK_BYTES)  # `read` loses its bytes in a timeout
    except (OSError, HTTPException) as error:
        raise _TransientError(describe_failure(error)) from error


def _check_size(size: int) -> None:
    if size > _MAX_BYTES:
        raise SimulationError(
            f"expected a file of at most {_MAX_BYTES:,} bytes, found {size:,} or more"
        )


@contextmanager
def _show_progress(span: _Span) -> Iterator[Callable[[int], None]]:
    """Show a progress bar on stderr; yield the function that counts further bytes."""
    # Imported here, because clients import this module, and rarely download.
    from rich import progress
    from rich.console import Console

    with progress.Progress(
        progress.BarColumn(),
        progress.DownloadColumn(),
        progress.TransferSpeedColumn(),
        progress.TimeRemainingColumn(),
        console=Console(stderr=True),
        redirect_stdout=False,
        redirect_stderr=False,
    ) as bar:
        task = bar.add_task("", total=span.total, completed=span.start)
        yield lambda count: bar.advance(task, count)
