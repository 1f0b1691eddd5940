"""Combine the flags ``--uplink`` and ``--uplink-bytes`` with those of the folder."""

from collections.abc import Sequence

from fl_lowrank.compare.equal_bytes.sizes import (
    SizedUplink,
    combine_uplinks,
    parse_sizes,
)

from .request import join_lists


def expand_uplinks(
    uplinks: Sequence[str], sizes: Sequence[str], stored: Sequence[str]
) -> list[str]:
    """Return a command's uplinks, with one `SizedUplink` for each method and size.

    If the command names no sizes or no uplinks, those of the `stored` uplinks apply.
    """
    earlier = [sized for sized in map(SizedUplink.parse, stored) if sized]
    if sizes and not uplinks:
        uplinks = join_lists([sized.method for sized in earlier], ())
    inherited = join_lists([sized.num_bytes for sized in earlier], ())
    rows = combine_uplinks(uplinks, parse_sizes(sizes), inherited)
    return join_lists(list(map(str, rows)), ())
