"""Accuracy against bytes: the task of `families`, with three sizes of each compressor.

The sizes were chosen on seed 1, to span the bytes of the presets. Sparse dithering
cannot send less than it does here, as ``nu`` must be below 1.
"""

from typing import NamedTuple

from .experiment import Experiment
from .families import FAMILIES

BASELINE = "uncompressed"
PRESETS = "presets"


class Size(NamedTuple):
    """One point of the figure: its line, its label, and its run config overrides."""

    family: str
    label: str
    overrides: dict[str, str]


#: Each family's spec string, the label of its points, and the values for both.
_FAMILIES = {
    "low-rank": ("powersgd(rank={}) >> ecsq(nmse=0.01)", "rank {}", (4, 16, 64)),
    "sparse dithering": ("sparse_dithering(nu={})", "nu {}", (0.99, 0.3, 0.05)),
    "importance": (
        "md_weighted_greedy(fraction={}, limit=1.0, steps=2) >> natural()",
        "{:.0%}",
        (0.03, 0.15, 0.5),
    ),
    "top-k": ("topk(fraction={}) >> natural()", "{:.0%}", (0.03, 0.15, 0.5)),
}
#: The compressed settings, by their names in the tables.
SIZES = {
    preset: Size(PRESETS, preset, {"preset": preset})
    for preset in ("compact", "default", "precise")
} | {
    f"{family} ({label.format(value)})": Size(
        family, label.format(value), {"uplink": spec.format(value)}
    )
    for family, (spec, label, values) in _FAMILIES.items()
    for value in values
}

TRADEOFF = Experiment(
    description="the same with three sizes of each family, top-k and the presets",
    num_clients=FAMILIES.num_clients,
    common=FAMILIES.common,
    takes_uplinks=True,
    settings={BASELINE: {"uplink": "identity()"}}
    | {name: size.overrides for name, size in SIZES.items()},
)
