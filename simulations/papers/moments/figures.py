"""The plot of the comparison."""

from collections.abc import Sequence
from pathlib import Path

from fl_lowrank.compare.paper.drawing import Curve, Panel, draw_panels

from .measuring import FamilyRow
from .methods import METHODS
from .sampling import MomentsSettings

_PANELS = {
    "first": "First moment m",
    "root": "Square root of the second moment v",
    "step_by_root": "AdamW step, with sqrt(v) compressed",
}


def write_figure(
    path: Path, rows: Sequence[FamilyRow], settings: MomentsSettings
) -> None:
    """Plot the errors against the compression ratio, one curve per family."""
    by_family = {name: [row for row in rows if row.method == name] for name in METHODS}
    panels = [
        Panel(
            "Compression ratio",
            "Relative error",
            {
                name: Curve([r.ratio for r in own], [getattr(r, key) for r in own])
                for name, own in by_family.items()
            },
            title=title,
            log="xy",
            mark=1.0,  # the error of sending nothing
        )
        for key, title in _PANELS.items()
    ]
    task = (
        f"{settings.dataset}, {settings.model}, {settings.num_steps} steps of AdamW, "
        f"seed {settings.seed}"
    )
    draw_panels(path, panels, num_columns=len(panels), task=task)
