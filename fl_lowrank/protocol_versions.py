"""Protocol versions, which identify the formats that a client or server can read.

A client reports its protocol version when it registers, and every request carries the
server's. Neither side is ever sent a format newer than its own version.
"""

#: Release 0.1: requests (unknown options are ignored), full models and model deltas.
FIRST = 1
#: Replies with a `Manifest`; rejections sent as ordinary replies.
MANIFESTS = 2
#: Release 0.2: several symbols packed into a byte; optimizer moments.
PACKED = MOMENTS = 3
#: Release 0.3: `Waterfill`; coalesced messages; an initial global model encoded as a
#: delta from zeros; replies in which the client chose arrays to send losslessly.
WATERFILL = COALESCED = ZERO_MODEL = CLIENT_PLANS = 4
#: Release 0.4: symbols coded by magnitude class.
CLASSED = 5
#: Release 0.5: tied tensors sent as references; model deltas in several ArrayRecords.
TIED = SEVERAL_RECORDS = 6
#: Release 0.7: replies with renamed arrays, all reasons of plans, and the update's
#: norms; opaque arrays, whose size may change from one global model to the next.
PLANS = 7
#: Release 0.8: `Corrections` of single entries; palettes; unchanged arrays as a plan;
#: fingerprints from checksums.
CORRECTIONS = 8
#: Release 0.9, for replies: masks of unchanged entries; digests of known masks;
#: corrections of deltas; the reason ``decayed``.
KEPT = 9
#: Release 0.10: a refusal says whether the client lacks its reference model; clients
#: follow `Request.max_bits`.
RESENDS = BIT_LIMIT = 10
#: Release 0.11, for replies: masks of whole rows and columns, which the server also
#: applies if the strategy sees only the mean.
KEPT_LINES = 11
#: Release 0.13, for clients: windows of masked integers under secure aggregation.
WINDOWS = 12
#: Release 0.22: a late client stores its model, uploads no late update, and follows
#: `Request.is_late`. A request announces this version only where a client can catch up.
LATE_CLIENTS = 13
#: The protocol version of this release.
NEWEST = 13
#: The last version that has added a format. All later receivers get the same bytes.
NEWEST_FORMATS = WINDOWS


def cap_protocol_version(protocol_version: int, *, packed: bool, classed: bool) -> int:
    """Convert the format flags of release 0.4 to a cap on the protocol version."""
    if not packed:
        return FIRST
    return protocol_version if classed else min(protocol_version, PACKED)
