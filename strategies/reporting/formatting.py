"""Formats sizes, compression ratios and the summary of a run's traffic."""

from typing import NamedTuple

#: If Flower's overhead lowers a ratio below this share, reports give both ratios.
NOTABLE_NETWORK_SHARE = 0.8


#: For the uplink and the downlink: the bytes as sent, and with plain Flower.
type Traffic = tuple[tuple[int, int], tuple[int, int]]


class NetworkTraffic(NamedTuple):
    """Estimated bytes on the network. ``plain`` is plain Flower's total, or else 0."""

    up: int
    down: int
    plain: int


def format_ratios(up: tuple[int, int], down: tuple[int, int]) -> str:
    """Compare each direction's bytes as sent and with plain Flower, and their sums."""
    return (
        f"Clients sent {_format_traffic(*up)} and received {_format_traffic(*down)}; "
        f"overall compression ratio {_format_ratio(up[0] + down[0], up[1] + down[1])}"
    )


def format_summary(
    up: tuple[int, int], down: tuple[int, int], network: NetworkTraffic
) -> str:
    """Describe a run, given each direction's bytes as sent and with plain Flower."""
    sent, plain = up[0] + down[0], up[1] + down[1]
    text = (
        f"{format_ratios(up, down)}. Estimated traffic including Flower's overhead: "
        f"{format_size(network.up)} up, {format_size(network.down)} down"
    )
    total = network.up + network.down
    if network.plain and network.plain / total < NOTABLE_NETWORK_SHARE * (plain / sent):
        text += f"; ratio on the network about {_format_ratio(total, network.plain)}"
    return text


def format_failed_summary(up: int, down: int) -> str:
    """Describe a run without a usable reply, given each direction's bytes."""
    return (
        f"Clients sent {format_size(up)} and received {format_size(down)}; no reply "
        "was usable, so the run has no compression ratio"
    )


def format_size(size: int) -> str:
    """Format a number of bytes with three significant digits."""
    if size < 1000:
        return f"{size} B"
    value, unit = size / 1000, "kB"
    for larger in ("MB", "GB", "TB"):
        if value < 999.5:
            break
        value, unit = value / 1000, larger
    return f"{value:.{3 - len(str(int(value)))}f} {unit}"


def _format_traffic(size: int, dense: int) -> str:
    """Format the bytes of one direction, their uncompressed size and the ratio."""
    ratio = _format_ratio(size, dense)
    return f"{format_size(size)} instead of {format_size(dense)} ({ratio})"


def _format_ratio(size: int, dense: int) -> str:
    """Format a compression ratio; below 1x, compression has added bytes."""
    ratio = dense / size if size else 1.0
    if ratio >= 9.95:
        return f"{ratio:.0f}x"
    if ratio >= 0.95:
        return f"{ratio:.1f}x"
    return f"{ratio:.2f}x"
