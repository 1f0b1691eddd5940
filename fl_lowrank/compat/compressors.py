"""Which built-in compressors the clients of earlier releases can decode."""

from __future__ import annotations

import re

from .. import protocol_versions
from ..compressors.plugins import BUILTIN_NAMES

#: The built-in compressors that each protocol version added. Any other one needs the
#: newest version, so a new compressor needs no entry until the version after its own.
_ADDED = {
    protocol_versions.FIRST: (
        "atomo budget by_size dither dither_unbiased ecsq eden eden_contractive f16 "
        "flat identity induced lowrank_unbiased md_greedy md_greedy_weighted "
        "md_stochastic md_weighted_greedy natural natural_dithering natural_stochastic "
        "powersgd qsgd randk rotated rsvd shrunk sign sketch sparse_dithering "
        "sparse_dithering_unbiased spherical spherical_unbiased svd tensor_train "
        "terngrad threshold topk tucker uniform uniform_stochastic"
    ),
    protocol_versions.MOMENTS: "root",
    protocol_versions.WATERFILL: "marginals waterfill",
}
_FIRST_VERSION = {
    name: version for version, names in _ADDED.items() for name in names.split()
}
#: A downlink compressor that every release can decode.
_FALLBACK = "ecsq(nmse=0.05)"


def downgrade_downlink_spec(spec: str, protocol_version: int) -> str:
    """Return ``spec``, or a fallback if that protocol version cannot decode it."""
    names = BUILTIN_NAMES.intersection(re.findall(r"(\w+)\(", spec))
    versions = (_FIRST_VERSION.get(name, protocol_versions.PLANS) for name in names)
    return (
        _FALLBACK if any(version > protocol_version for version in versions) else spec
    )
