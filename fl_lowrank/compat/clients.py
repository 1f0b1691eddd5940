"""Version names, settings and reply checks for clients of earlier releases."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

from .. import protocol_versions
from ..capabilities import Capabilities
from ..errors import WireError
from ..wire.requests import Reply, Request

if TYPE_CHECKING:
    from ..research.moments.settings import Moments

_NEEDS_RESIDUAL = (
    "the learning rate of this round is 0, and the client's version of fl-lowrank "
    "cannot send an update without its residual; the client keeps both for a later "
    "round"
)


#: All releases before 0.5 report this version, so they are identified by protocol
#: version. Clients of 0.3 and 0.4 report protocol version 3 if other mods precede ours.
_UNNAMED = "0.1.0"
_RELEASES = {1: "0.1", 3: "0.2 to 0.4", 4: "0.3", 5: "0.4"}


def read_versions(registration: Mapping[str, object]) -> tuple[str, int, bool]:
    """Return a client's release and protocol version, and whether it can coalesce.

    See `servers.WITHOUT_COALESCING` for the two keys of the protocol version.
    """
    level = registration.get("own-format", registration.get("format"))
    level = level if type(level) is int else protocol_versions.FIRST
    release = str(registration.get("version"))
    if release == _UNNAMED:
        release = _RELEASES.get(level, release)
    coalesces = (
        level >= protocol_versions.COALESCED and "own-format" not in registration
    )
    return release, level, coalesces


def may_lack_model(client: Capabilities, reason: str) -> bool:
    """Return whether a refusal without a kind may be about the model.

    Clients before release 0.10 name no kind. Without registration, only their wording
    shows their age.
    """
    is_old = not client.supports(protocol_versions.RESENDS)
    return is_old or reason.endswith("the whole model next time")


def moments_for(client: Capabilities, settings: Moments) -> Moments | None:
    """Return moment settings that a client supports, or None if there are none."""
    if not client.supports(protocol_versions.MOMENTS):
        return None
    if not client.supports(protocol_versions.WATERFILL):
        return settings.for_old_clients()
    return settings


def check_zero_step(reply: Reply) -> None:
    """Reject an update that includes the residual although the learning rate is 0."""
    if not reply.manifest.zero_step:
        raise WireError(_NEEDS_RESIDUAL)


def read_weight(request: Request, reply: Reply, num_examples: float) -> float:
    """Return an update's weight; early releases ignore the weight in a request."""
    if reply.has_requested_weight:
        return request.weight_of(num_examples)
    return num_examples
