"""Give a resumed experiment the defaults of the release that began it."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from fl_lowrank.defaults import (
    AUTO,
    DEFAULT_DOWNLINK,
    DEFAULT_UPLINK,
    selects_default_downlink,
)

from ..experiments import Experiment
from ..experiments.experiment import ADAM_CHOICES
from ..storage.results import predates_auto

#: The defaults of all releases, by setting; the last one is the current default.
_DEFAULTS: Mapping[str, Sequence[object]] = {
    "uplink": (
        "topk(fraction=0.1) >> natural()",
        "waterfill(ratio=0.01)",
        "waterfill(ratio=0.01, nmse=exponential(0.0003, 0.2, rounds=14))",
        "waterfill(ratio=0.01, nmse=exponential(0.0003, 0.2, rounds=14), most=7000)",
        AUTO,
    ),
    "downlink": ("identity()", AUTO),
    "max-norm": (1000.0, 0.0),
}


def apply_earlier_defaults(
    experiment: Experiment,
    overrides: dict[str, Any],
    configs: Sequence[Mapping[str, Any]],
) -> tuple[Experiment, dict[str, Any]]:
    """Return an experiment and its overrides as a folder's `configs` have read them."""
    begun = dict[str, Any]()
    for key, (*earlier, now) in _DEFAULTS.items():
        found = {config["run_config"].get(key) for config in configs}
        first = next((value for value in earlier if value in found), now)
        if now not in found and first != now:
            begun[key] = first
    rates = dict(experiment.adam_rates)
    for stored in (config["run_config"] for config in configs):
        for rate, (key, adam) in ADAM_CHOICES.items():
            if stored.get(key) == adam:
                rates[rate] = stored[rate]
    rows = experiment.settings
    if any(map(predates_auto, configs)):
        rows = {name: _read_as_before_auto(row) for name, row in rows.items()}
        overrides = _read_as_before_auto(overrides)
    common = begun | {**experiment.common}
    return replace(
        experiment, common=common, settings=rows, adam_rates=rates
    ), overrides


def _read_as_before_auto(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Give two values the meaning that they had before release 0.13."""
    changed = dict(settings)
    if changed.get("uplink") == DEFAULT_UPLINK:
        changed["uplink"] = AUTO
    if selects_default_downlink(changed.get("downlink")):
        changed["downlink"] = DEFAULT_DOWNLINK
    return changed
