"""Example spec strings for every compressor, at one or several rates."""

from ...compressors.plugins import BUILTIN_NAMES
from ...compressors.registry import COMPRESSORS, list_examples
from ...defaults import DEFAULT_UPLINK
from ...parsing.scheduled import parse_scheduled

#: The default uplink of `fl_lowrank.strategies.Compressed`, after its schedule ends.
DEFAULT = parse_scheduled(DEFAULT_UPLINK).at(1000)

#: Spec strings with which each built-in compressor is shown; short tables use only the
#: first.
EXAMPLES: dict[str, tuple[str, ...]] = {
    name: list_examples(name) for name in sorted(BUILTIN_NAMES)
}
EXAMPLES["waterfill"] = (DEFAULT, *EXAMPLES["waterfill"])

#: Useful chains, listed separately because ``>>`` is not in `COMPRESSORS`.
CHAINS = (
    "topk(fraction=0.05) >> natural()",
    "topk(fraction=0.01) >> natural()",
    "powersgd(rank=4) >> sparse_dithering(nu=0.001)",
)


def examples(name: str) -> tuple[str, ...]:
    """Return at least one example spec string for the compressor ``name``."""
    return EXAMPLES.get(name) or list_examples(name)


def catalogue(every_rate: bool = False) -> list[str]:
    """Return spec strings of all compressors and some chains, at one or all rates."""
    shown = [
        text
        for name in COMPRESSORS
        for text in (examples(name) if every_rate else examples(name)[:1])
    ]
    return [*shown, *CHAINS]
