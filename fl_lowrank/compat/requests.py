"""`Request` and `Reply` with the field names of releases before 0.7.

Programs import them from ``fl_lowrank.envelope``. They are converted to and from the
classes of `fl_lowrank.wire.requests`, which document the fields.
"""

from __future__ import annotations

from dataclasses import dataclass, field, fields, replace
from typing import Any

from .. import protocol_versions
from ..errors import WireError
from ..wire import requests
from ..wire.framing import CHECKSUM_SIZE, Buffer, checksum, open_sealed
from ..wire.manifest import Manifest
from ..wire.requests import VERSION, RequestId, UpdateNorms

#: The old name of each field that was renamed.
_OLD_NAMES = {
    "run_id": "fid",
    "generation": "epoch",
    "request_id": "ticket",
    "seed": "draws",
    "learning_rate": "scale",
    "protocol_version": "reads",
    "needs_individual_update": "unweighed",
    "example_weight": "per_example",
    "relative_step": "overall",
    "size_factor": "share",
    "compresses_statistics": "rules",
    "asks_initial_arrays": "initial",
    "update_id": "turn",
    "has_requested_weight": "weighed",
}
#: The protocol version that each flag of a request announces. Unlike the table in
#: `wire.requests`, this one never grows, because the class below is fixed.
_VERSIONS = {
    "manifest": protocol_versions.MANIFESTS,
    "packed": protocol_versions.PACKED,
    "chooses": protocol_versions.CLIENT_PLANS,
    "classed": protocol_versions.CLASSED,
    "tied": protocol_versions.TIED,
    "plans": protocol_versions.PLANS,
}
_FLAGS = (*_VERSIONS, "fades", "tells")  # release 0.5 sent the last two


def _read_old_fields(old: object, current: type[Any]) -> dict[str, Any]:
    return {
        f.name: getattr(old, _OLD_NAMES.get(f.name, f.name), f.default)
        for f in fields(current)
    }


def _read_current_fields(current: object, old: type[Any]) -> dict[str, Any]:
    """Return the fields that an old class has; later releases have added others."""
    values = {_OLD_NAMES.get(name, name): x for name, x in vars(current).items()}
    return {f.name: values[f.name] for f in fields(old) if f.name in values}


@dataclass(frozen=True)
class _FlaggedRequest(requests.Request):
    """A request with any set of flags, in place of those of a protocol version."""

    flags: tuple[str, ...] = ()

    def format_options(self) -> list[str]:
        implied = super().format_options()
        kept = [o for o in implied if o not in _FLAGS or o in self.flags]
        return kept + [flag for flag in self.flags if flag not in kept]


@dataclass(frozen=True)
class Request:
    """The server's request to a client."""

    purpose: int
    fid: bytes
    epoch: int
    ticket: RequestId
    applied: int
    draws: int
    scale: float
    deadline: float
    codec: str = ""
    feedback: str = "plain"
    weight_key: str = "num-examples"
    exact: tuple[str, ...] = ()
    personal: tuple[str, ...] = ()
    manifest: bool = False
    zero_step: bool = False
    metrics_only: bool = False
    packed: bool = False
    chooses: bool = False
    unweighed: bool = False
    weight: float = 0.0
    per_example: float = 1.0
    plugins: tuple[str, ...] = ()
    step: float = 0.0
    overall: float = 0.0
    share: float = 0.0
    rules: bool = False
    classed: bool = False
    fades: bool = False
    tied: bool = False
    tells: bool = False
    initial: bool = False
    plans: bool = False

    @property
    def unit(self) -> float:
        """Divisor of updates: ``scale``, or 1 if the learning rate is 0."""
        return 1.0 if self.zero_step else self.scale

    @property
    def reads(self) -> int:
        """The server's protocol version."""
        flagged = (level for flag, level in _VERSIONS.items() if getattr(self, flag))
        return max(flagged, default=protocol_versions.FIRST)

    def reading(self, level: int) -> Request:
        """Return a copy whose flags announce this protocol version."""
        flags: dict[str, Any] = {flag: level >= own for flag, own in _VERSIONS.items()}
        return replace(self, **flags)

    def weight_of(self, num_examples: float, *, weighed: bool = True) -> float:
        """Return the factor by which the client multiplies its update."""
        return self._convert().weight_of(num_examples) if weighed else num_examples

    def pack(self) -> bytes:
        """Serialize the request; raise `SettingError` if it exceeds a limit."""
        return self._convert().pack()

    @staticmethod
    def unpack(data: bytes) -> Request:
        """Parse a request; raise `WireError` if it is malformed."""
        values = _read_current_fields(requests.Request.unpack(data), Request)
        texts = data[:-CHECKSUM_SIZE].split(b"\0")
        values |= {flag: b"\1" + flag.encode() in texts for flag in _FLAGS}
        return Request(**values)

    def _convert(self) -> requests.Request:
        flags = tuple(flag for flag in _FLAGS if getattr(self, flag))
        return _FlaggedRequest(**_read_old_fields(self, requests.Request), flags=flags)


@dataclass(frozen=True)
class Reply:
    """A client's reply: a header, the compressed update and the lossless arrays."""

    fid: bytes
    epoch: int
    ticket: RequestId
    base: int = 0
    turn: int = 1
    encode_seconds: float = 0.0
    error_dropped: bool = False
    lossy: Buffer = b""
    exact: Buffer = b""
    manifest: Manifest = field(default_factory=Manifest)
    weighed: bool = False
    norms: UpdateNorms | None = None

    @classmethod
    def to(cls, request: Request, **fields: Any) -> Reply:
        """Create a reply to a request."""
        values = _read_current_fields(requests.Reply.to(request._convert()), cls)
        return cls(**values | fields)

    def pack(self) -> bytes:
        """Serialize the header, its checksum and the payloads."""
        return requests.Reply(**_read_old_fields(self, requests.Reply)).pack()

    @staticmethod
    def unpack(data: bytes) -> Reply:
        """Parse a reply; raise `WireError` if it is malformed."""
        return Reply(**_read_current_fields(requests.Reply.unpack(data), Reply))


def sealed(body: bytes) -> bytes:
    """Append the checksum to a header that starts with magic bytes and version."""
    return body + checksum(body)


def checked(data: bytes, magic: bytes, least: int, most: int) -> bytes:
    """Verify a header and return it without its checksum, or raise `WireError`."""
    open_sealed(data, magic, VERSION)
    body = data[:-CHECKSUM_SIZE]
    if not least <= len(body) <= most:
        msg = f"wire: expected {least} to {most} bytes in a header, found {len(body)}"
        raise WireError(msg)
    return body
