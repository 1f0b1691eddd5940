"""Lossless is plain: with lossless compressors, a run equals plain Flower's."""

from collections.abc import Iterator

from tests.generated.app import NODE_CHANGES, App
from tests.generated.behaviors import FOLLOWERS, to_real
from tests.generated.process import observe_app
from tests.generated.properties.compare import (
    compute_rounding,
    is_identical,
    require,
    require_close,
)
from tests.generated.record import Record


def _promises_plain_run(app: App) -> bool:
    has_rule = app.select_arrays("downlink rule")
    if not app.has_lossless_uplink or app.downlink not in (None, "auto") or has_rule:
        return False
    if app.downlink and app.select_arrays("lossless rule"):
        return False  # after a rule, "auto" stands for the default compressor
    if app.feedback.startswith(("ef21sgdm", "ef(precision")):
        return False  # these send a moving average, or a rounded update
    if not (app.is_stateful and app.gets_mean):
        return True
    if "diana" not in app.feedback and app.memory == "per-node":
        return True
    # The aggregated state holds absent clients too, and each with its first weight.
    return not (app.is_sampled or app.mishaps or app.examples_vary)


def check_lossless(record: Record) -> Iterator[str]:
    app = record.app
    if not _promises_plain_run(app):
        return
    plain = observe_app(app, compresses=False)
    require(record.models.keys() == plain.models.keys(), "other rounds", "whole run")
    for round_, expected in plain.models.items():
        if app.front_end == "FedBuff" and 0 < app.resume_after < round_:
            return  # the jobs that were in flight are lost
        if app.front_end == "FedBuff" and _follows_node_change(app, round_):
            return  # the new node starts at another time, which reorders the jobs
        model = record.models[round_]
        require(list(model) == list(expected), "other arrays", f"round {round_}")
        for index, x in model.items():
            where, spec = f"round {round_}, array {index}", app.arrays[index]
            if spec.role == "text":
                require(is_identical(x, expected[index]), "other text", where)
            elif _is_like_plain(app, index):
                tolerance = round_ * _compute_round_rounding(plain, index)
                found, wanted = to_real(x), to_real(expected[index])
                require_close(found, wanted, tolerance, "differs from Flower", where)
                if app.has_lossless_auto and not app.is_stateful:
                    require(x.dtype == expected[index].dtype, "another dtype", where)
                yield "array"


def _follows_node_change(app: App, round_: int) -> bool:
    return any(m.kind in NODE_CHANGES and m.round <= round_ for m in app.mishaps)


def _is_like_plain(app: App, index: int) -> bool:
    spec = app.arrays[index]
    # Flower turns integers into floats; the other properties check such arrays.
    return spec.is_float and spec.role != "personal"


def _compute_round_rounding(plain: Record, index: int) -> float:
    """Return the rounding of a round, in which Flower adds each reply in its dtype."""
    app, spec = plain.app, plain.app.arrays[index]
    follows = {spec.behavior, spec.other} & {*FOLLOWERS} and app.arrays[0].is_float
    models = [model for call in plain.calls for model in (call.received, call.trained)]
    return 2.0 * max(
        compute_rounding(app.arrays[i], 0.0, *(to_real(m[i]) for m in models if i in m))
        for i in ({index, 0} if follows else {index})
    )
