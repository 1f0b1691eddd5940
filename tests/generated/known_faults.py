"""Faults of the product that generated federations have found, and that remain.

After a fix, move the app from `KNOWN_FAULTS` to `REGRESSIONS` in
``test_regressions.py``, and remove its part of `avoid_known_faults`.
"""

from __future__ import annotations

from dataclasses import replace

from tests.generated.app import App, ArraySpec, Mishap

KNOWN_FAULTS = {
    "an empty array ends a run with a downlink": App(
        arrays=(ArraySpec(), ArraySpec(shape=(0,))), downlink=True, num_rounds=2
    ),
    "the mean counts an exact array and its stale shared vector": App(
        arrays=(ArraySpec(other="pruned", who="first", when="from 3"),),
        uplink="identity()",
        feedback="ef21",
    ),
    "efdiana sends a lost update again": App(
        feedback="efdiana(rate=0.25)", mishaps=(Mishap("lost reply", 2, 0),)
    ),
    "integer arrays look like clipping": App(
        arrays=(ArraySpec(), ArraySpec(dtype="bool", start="zeros")), num_clients=4
    ),
    "the temporary folder of per-node memory outlives the run": App(
        feedback="ef21", memory="per-node"
    ),
}


def avoid_known_faults(app: App) -> App:
    """Temporarily change an app that would hit a known fault, in the order above."""
    if app.downlink is not None:
        shapes = (tuple(n or 1 for n in spec.shape) for spec in app.arrays)
        pairs = zip(app.arrays, shapes, strict=True)
        app = replace(app, arrays=tuple(replace(a, shape=shape) for a, shape in pairs))
    if app.has_share and app.gets_mean and any(map(_may_become_exact, app.arrays)):
        feedback = "plain" if app.feedback.startswith(("diana", "dasha")) else "ef"
        app = replace(app, feedback=feedback, memory="sum", has_memory_dir=False)
    if app.feedback.startswith("efdiana") and (app.mishaps or app.resume_after):
        app = replace(app, feedback="ef21")
    if not all(spec.is_float for spec in app.arrays):
        app = replace(app, max_norm=None)
    if app.memory == "per-node":
        app = replace(app, has_memory_dir=True)
    return app


def _may_become_exact(spec: ArraySpec) -> bool:
    causes = {"pruned", "reset", "binary", "non-negative", "copied", "averaged"}
    return spec.is_float and not causes.isdisjoint((spec.behavior, spec.other))
