"""What a client does differently for a server of an earlier release."""

from __future__ import annotations

from dataclasses import replace

from ..flower.conversions import check_same_model, copy_to_tensors
from ..flower.model import Model
from ..model.exact_arrays import encode_exact
from ..plan.rules import Mode, Reason
from ..plan.uplink import UplinkSettings
from ..protocol_versions import CLIENT_PLANS, COALESCED, MANIFESTS, NEWEST
from ..sampling import Arrays
from ..wire.manifest import EARLIER_REASONS, Manifest
from ..wire.payloads import Layout
from ..wire.requests import EVALUATE, Reply, Request

#: How a registration declines coalesced messages. Servers up to release 0.4 read only
#: "format", so it names the last protocol version without them.
WITHOUT_COALESCING = {"format": COALESCED - 1, "own-format": NEWEST}


def is_first_release(request: Request) -> bool:
    """Return whether a server has release 0.1.

    That release knows one ArrayRecord, no manifests, and rejections only as errors.
    """
    return not request.server.supports(MANIFESTS)


def can_read(model: Model, request: Request) -> bool:
    """Return whether the server can decode these arrays, if they are compressed."""
    if request.purpose == EVALUATE and is_first_release(request):
        return False
    return not model.has_opaque_arrays


def restrict_plans(settings: UplinkSettings, request: Request) -> UplinkSettings:
    """Forbid the plans that the server cannot decode."""
    if not request.server.supports(CLIENT_PLANS):
        settings = replace(settings, allows_exact=False, allows_deltas=False)
    return replace(settings, allows_renaming=False)


def check_layout(received: Layout, returned: Layout, request: Request) -> None:
    """Raise `ProtocolError` if the server needs arrays of the layout that it sent."""
    if not request.server.supports(CLIENT_PLANS):
        common = received.keys() & returned.keys()
        check_same_model(
            received, returned, None if is_first_release(request) else common
        )


def downgrade_reply(reply: Reply, exact: Arrays, request: Request) -> Reply:
    """Remove the reasons of plans that the server does not know.

    Release 0.1 is sent all ``exact`` arrays, because only a manifest can list some as
    unchanged.
    """
    if is_first_release(request):
        data, _ = encode_exact(copy_to_tensors(exact), request.protocol_version)
        return replace(reply, exact=data, manifest=Manifest())
    plans = {}
    for name, plan in reply.manifest.plans.items():
        if plan.reason in EARLIER_REASONS:
            plans[name] = plan
        elif plan.mode is Mode.EXACT or plan.base is None:
            plans[name] = replace(plan, reason=Reason.UNREPORTED)
    return replace(reply, manifest=replace(reply.manifest, plans=plans))
