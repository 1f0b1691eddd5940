"""The precision policy that a run resolves to, which its stored result records.

A policy has the targets that the library chooses for the run's settings, and the
constants of each mechanism that can act in the run. The detectors' thresholds count
wherever they are tested, and the targets that they select only where the app has the
detected trait.
"""

import ast
import importlib
import inspect
import json
import pkgutil
from annotationlib import Format
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import cache
from types import ModuleType
from typing import Any

from flwr.serverapp.strategy import FedAvg

from fl_lowrank import plan
from fl_lowrank.defaults import AUTO, MAX_COUNTED_ABSENCE
from fl_lowrank.downlink.precision import Observations, follows_updates
from fl_lowrank.model.codec import ModelCodec
from fl_lowrank.model.shards import shard_bytes
from fl_lowrank.strategies import Compressed
from fl_lowrank.strategies.precision.small_models import derive_small_settings
from fl_lowrank.strategies.precision.targets import choose_targets
from fl_lowrank.strategies.settings import Settings

from .. import federation

#: Values by group and name. A group is a module, or a call of `Compressed`.
type Policy = dict[str, dict[str, Any]]

#: The rounds whose targets a policy has, beside the schedules' spec strings.
_ROUNDS = 1, 100
_ALLOCATION = "fl_lowrank.compressors.allocation"
_DOWNLINK = "fl_lowrank.downlink.precision"
#: The modules whose numbers belong to a mechanism; `_list_mechanisms` selects them.
_MODULES = {
    "lossy": (
        *(f"{plan.__name__}.{x.name}" for x in pkgutil.iter_modules(plan.__path__)),
        *("fl_lowrank.model.codec", "fl_lowrank.model.review"),
    ),
    "waterfill": (
        f"{_ALLOCATION}.entry_costs",
        f"{_ALLOCATION}.joint_quantizer",
        f"{_ALLOCATION}.matrix_components",
        f"{_ALLOCATION}.rate_control",
        f"{_ALLOCATION}.waterfill",
        "fl_lowrank.strategies.precision.refactoring",
        "fl_lowrank.strategies.precision.widening",
    ),
    "secure sum": (
        "fl_lowrank.legacy.windows",
        "fl_lowrank.strategies.legacy.secure.ways",
    ),
    "bit limit": (f"{_ALLOCATION}.bit_limit",),
    "downlink": (
        _DOWNLINK,
        *(f"fl_lowrank.downlink.{x}" for x in ("routes", "server", "target")),
    ),
}
#: Single constants that belong to another mechanism than the rest of their module.
_CONSTANTS = {
    "waterfill": [("fl_lowrank.plan.values", "MAX_MODEL_NMSE")],
    "small model": [("fl_lowrank.defaults", "MAX_SMALL_ENTRIES")],
    "size floor": [("fl_lowrank.defaults", "MAX_FLOOR_RATIO")],
    "absence": [("fl_lowrank.defaults", "MAX_ABSENCE")],
    "downlink step": [
        (_DOWNLINK, name)
        for name in ("FROZEN_NMSE", "_EVALUATION_FACTOR", "_MAX_DELTA")
    ],
    "refactoring": [(_DOWNLINK, "REFACTORED_NMSE")],
    "reshaped replies": [(_DOWNLINK, "_RESHAPED_NMSE")],
}


@dataclass(frozen=True)
class Setup:
    """What decides a run's policy.

    Attributes
    ----------
    arguments : mapping
        The arguments of `Compressed`.
    strategy : callable
        Returns the inner strategy.
    has_absences : bool
        Whether clients miss rounds.
    observed : Observations
        What the run's messages show about the app.
    is_secure : bool
        Whether the run uses Flower's secure aggregation.
    is_small_float64 : bool
        Whether the model is small and in float64.
    """

    arguments: Mapping[str, Any] = field(default_factory=dict)
    strategy: Callable[[], Any] = FedAvg
    has_absences: bool = False
    observed: Observations = field(default_factory=Observations)
    is_secure: bool = False
    is_small_float64: bool = False

    @property
    def is_default(self) -> bool:
        """Whether the run leaves the choice of its compressors to the library."""
        usual = {"uplink": AUTO, "downlink": AUTO, "preset": "default"}
        return all(self.arguments.get(name, x) == x for name, x in usual.items())


def describe_task(task: federation.Task, settings: federation.Settings) -> Setup | None:
    """Return the setup of a task's run; None for plain Flower."""
    if settings is None:
        return None
    has_absences = task.clients_per_round < task.num_clients
    return Setup(settings, task.strategy, has_absences, task.observed)


def describe_default_run(*, compressed: bool = True, **_: object) -> Setup | None:
    """Return the setup of `FedAvg` with the defaults, if a run is compressed."""
    return Setup() if compressed else None


def resolve_policy(setup: Setup | None) -> Policy:
    """Return the policy of a run, as JSON stores it. Plain Flower has an empty one."""
    if setup is None:
        return {}
    strategy = setup.strategy()
    settings = Compressed(strategy, **setup.arguments)._run_settings
    if setup.is_small_float64:
        settings = derive_small_settings(settings)
    signature = inspect.signature(Compressed.__init__, annotation_format=Format.STRING)
    policy = {
        "Compressed": {
            p.name: p.default
            for p in signature.parameters.values()
            if p.default is not p.empty and p.name not in setup.arguments
        },
        "fl_lowrank.model.shards": {"shard_bytes": shard_bytes()},
        _name_call(setup): _resolve_targets(settings, setup),
    }
    for mechanism in _list_mechanisms(settings, setup):
        for module, name in _list_constants(mechanism):
            value = getattr(importlib.import_module(module), name)
            policy.setdefault(module, {})[name] = value
    stored: Policy = json.loads(json.dumps(policy, default=str))
    return stored


def merge_policies(policies: Iterable[Policy]) -> Policy:
    """Return the values of several runs' policies, sorted by group."""
    merged: Policy = {}
    for policy in policies:
        for group, values in policy.items():
            merged.setdefault(group, {}).update(values)
    return dict(sorted(merged.items()))


def list_changes(recorded: Policy, policy: Policy) -> list[str]:
    """Describe the values that differ. A value that only one policy has does not."""
    return [
        f"{name} of {group} was {recorded[group][name]!r}, and is {value!r}"
        for group, values in policy.items()
        for name, value in values.items()
        if recorded.get(group, {}).get(name, value) != value
    ]


def _name_call(setup: Setup) -> str:
    """Return a name that differs between setups whose targets may differ."""
    words = [type(setup.strategy()).__name__]
    words += (f"{name}={value!r}" for name, value in sorted(setup.arguments.items()))
    usual = vars(Observations())
    traits = (f", {x}" for x in usual if getattr(setup.observed, x) != usual[x])
    model = ", is_small_float64" if setup.is_small_float64 else ""
    return f"Compressed({', '.join(words)}){''.join(traits)}{model}"


def _resolve_targets(settings: Settings, setup: Setup) -> dict[str, object]:
    """Return the spec strings and the targets that a run's settings stand for."""
    uplink = settings.uplink
    assert uplink is not None
    values: dict[str, object] = {
        "uplink": uplink.codec,
        "downlink": settings.downlink,
        "moments": settings.moments,
    }
    if settings.downlink is not None:
        values["start_factor"] = uplink.preset.protections.start_factor
        if setup.has_absences:  # as text, since JSON has no infinity
            limit = uplink.preset.protections.max_encoded_bytes
            values["max_encoded_bytes"] = f"{limit:g}"
    if settings.has_default_downlink:
        values["is_strict"] = uplink.preset.protections.is_strict
    values["size_floor"] = _get_size_floor(settings, setup)
    if setup.is_secure:
        values["window_nmse"] = uplink.preset.protections.window_nmse
    if setup.observed.has_variates:
        values["downlink with variates"] = settings.variates_downlink
    for round_ in _ROUNDS:
        targets = choose_targets(uplink, setup.observed, round_)
        values[f"spec in round {round_}"] = targets.spec
        values[f"max_bits in round {round_}"] = targets.max_bits
        values[f"floor_nmse in round {round_}"] = round(targets.floor_nmse, 9)
        if setup.has_absences:
            values[f"absence_nmse in round {round_}"] = targets.absence_nmse
            largest = choose_targets(
                uplink, setup.observed, round_, MAX_COUNTED_ABSENCE
            )
            values[f"spec after absences in round {round_}"] = largest.spec
    return values


def _get_size_floor(settings: Settings, setup: Setup) -> int:
    """Return the size floor that a run would get for a small model; 0 for none."""
    assert settings.uplink is not None
    has_auto = settings.uplink.is_default or settings.has_default_downlink
    if not has_auto or setup.observed.has_variates:
        return 0
    return settings.uplink.preset.protections.size_floor


def _list_mechanisms(settings: Settings, setup: Setup) -> list[str]:
    """Return the keys of `_MODULES` and `_CONSTANTS` that can act in a run."""
    uplink, observed = settings.uplink, setup.observed
    assert uplink is not None
    targets = [choose_targets(uplink, observed, round_) for round_ in _ROUNDS]
    texts = () if settings.downlink is None else settings.downlink.texts
    downlinks = [codec for codec in map(ModelCodec, texts) if not codec.is_lossless]
    codecs = *uplink.codecs, *downlinks
    applies = {
        "lossy": any(not codec.is_lossless for codec in codecs),
        "waterfill": any(codec.shared_compressor is not None for codec in codecs),
        "small model": setup.is_small_float64,
        "size floor": _get_size_floor(settings, setup) > 0,
        "secure sum": setup.is_secure,
        "bit limit": any(x.max_bits for x in targets),
        "absence": setup.has_absences and any(x.absence_nmse for x in targets),
        "downlink": bool(downlinks),
        "downlink step": any(map(follows_updates, downlinks)),
        "refactoring": observed.is_refactored,
        "reshaped replies": observed.lacks_updates,
    }
    return [mechanism for mechanism in applies if applies[mechanism]]


@cache
def _list_constants(mechanism: str) -> list[tuple[str, str]]:
    """Return the module and the name of each constant of a mechanism."""
    single = [constant for listed in _CONSTANTS.values() for constant in listed]
    return _CONSTANTS.get(mechanism, []) + [
        (module, name)
        for module in _MODULES.get(mechanism, ())
        for name in _list_numbers(importlib.import_module(module))
        if (module, name) not in single
    ]


def _list_numbers(module: ModuleType) -> Iterator[str]:
    """Yield the constants that a module defines as a number, or a tuple of numbers."""
    for statement in ast.parse(inspect.getsource(module)).body:
        if not isinstance(statement, ast.Assign | ast.AnnAssign):
            continue
        for node in ast.walk(statement):
            if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
                value = getattr(module, node.id, None)
                parts = value if isinstance(value, tuple) else [value]
                if all(isinstance(part, int | float) for part in parts):
                    yield node.id
