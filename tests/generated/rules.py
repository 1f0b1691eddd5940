"""For each array rule, apps that are likely to reach it; the rest of each is drawn."""

from typing import Any

from hypothesis.strategies import SearchStrategy

from tests.generated.app import RESTARTS, App, ArraySpec, Mishap
from tests.generated.drawing import draw_apps, draw_clipping_apps, draw_ordinary_apps
from tests.generated.properties.targets import TARGETS


def _draw_with(settings: dict[str, Any] | None = None, **array: Any) -> SearchStrategy:
    """Draw apps whose first array is ordinary, and whose second is as given."""
    return draw_apps(ArraySpec(), ArraySpec(**array), **(settings or {}))


_LOSSY = {"uplink": "auto", "num_rounds": 4}
_DOWNLINK = {"downlink": True, "num_rounds": 3}
_IN_STEP = {
    "front_end": ["Compressed", "CompressedGrid", "legacy"],
    "feedback": ["ef", "ef(ahead=0)", "ef(decay=0.5)", "plain"],
    "is_sampled": [False],
    "absent": [()],
    "own_models": ["none"],
    "mishaps": [()],
    "resume_after": [0],
    "num_rounds": [3, 4, 6],
}
_FLOAT64 = {
    "uplink": ["auto"],
    "downlink": ["auto", True],
    "preset": ["default", "precise"],
    "feedback": ["ef", "plain"],
    "strategy": ["custom", "FedMedian"],
    "num_rounds": [3, 4],
}
_BY_ERROR = [spec for spec, target in TARGETS.items() if target.nmse]
_BY_SIZE = [spec for spec in TARGETS if spec not in _BY_ERROR]
_BOUNDED = [*_BY_ERROR, "topk(fraction=0.3)", "f16()"]

APPS_BY_RULE: dict[str, SearchStrategy[App]] = {
    "opaque": _draw_with({"strategy": "custom"}, role="text"),
    "integer": _draw_with(dtype="int64"),
    "statistic": _draw_with(role="statistic", behavior="variances"),
    "listed": _draw_with(role="exact"),
    "reshaped": _draw_with(role="flattened"),
    "new": _draw_with(role="new"),
    "infinite": _draw_with(start="infinite"),
    "personal": _draw_with(role="personal"),
    "unchanged": _draw_with({"strategy": "custom"}, other="frozen", who="odd"),
    # A payload in float32 is larger than an array in float16.
    "no-saving": draw_apps(
        ArraySpec((72, 64), "float16"), uplink="topk(fraction=0.999)", feedback="ef"
    ),
    "harmful-rule": _draw_with(role="uplink rule", behavior="variances"),
    "named": _draw_with(role="uplink rule"),
    "masked": _draw_with(other="masked", who="odd"),
    "copy": _draw_with(other="copied", who="first"),
    "few-values": _draw_with(behavior="binary"),
    "small": _draw_with(_LOSSY, shape=(10,)),
    "recomputed": _draw_with(_LOSSY, other="recomputed", who="others"),
    "squares": _draw_with(behavior="squares"),
    "symmetric": _draw_with(behavior="symmetric"),
    "moments": _draw_with(behavior="moments"),
    "probabilities": _draw_with(_DOWNLINK, shape=(4, 9), behavior="probabilities"),
    "one-sign": _draw_with(_LOSSY, shape=(200,), behavior="variances"),
    "from-zero": _draw_with(_LOSSY, behavior="uneven", start="zeros"),
    "decayed": _draw_with(_LOSSY, shape=(72, 64), behavior="collapsed"),
    "uneven": _draw_with(_LOSSY, shape=(72, 64), behavior="uneven"),
    "large-update": _draw_with(
        {"uplink": "waterfill(ratio=0.03, nmse=0.3)"}, shape=(72, 64), behavior="noisy"
    ),
    "delta": _draw_with(_LOSSY, behavior="delta"),
    "initial": _draw_with(_DOWNLINK, shape=(72, 64)),
    "default": _draw_with(),
}
#: Likewise for guarantees and rare events, by a label of the checks to be reached.
APPS_BY_CHECK: dict[str, SearchStrategy[App]] = {
    "uplink error": draw_ordinary_apps(
        uplink=["auto", *_BY_ERROR], downlink=_BY_SIZE, **_IN_STEP
    ),
    "uplink size": draw_ordinary_apps(uplink=_BY_SIZE, downlink=_BY_ERROR, **_IN_STEP),
    "initial arrays": draw_ordinary_apps(
        downlink=[True], initial_arrays=["all", "body", "odd"], num_rounds=[2, 3]
    ),
    # Large enough that the smallest size of a message does not decide its precision.
    "default step": draw_ordinary_apps(
        arrays=[(ArraySpec((160, 128)),)],
        downlink=[True, "auto"],
        feedback=["ef", "plain"],
        num_rounds=[3, 4],
    ),
    "lossless in float64": draw_ordinary_apps(
        arrays=[(ArraySpec((256, 128), "float64"),)], **_FLOAT64
    ),
    "preset in float64": draw_ordinary_apps(
        arrays=[(ArraySpec((331, 99), "float64"),)], **_FLOAT64
    ),
    # A small model in float64, with any other arrays.
    "few values up": draw_apps(
        *(ArraySpec((20, 32), "float64"), ArraySpec((5,), "float64")),
        uplink="auto",
        downlink=True,
    ),
    "clipped update": draw_clipping_apps(),
    "restart": draw_ordinary_apps(
        edit=RESTARTS, num_rounds=[4, 5], own_models=["none"]
    ),
    "estimate": draw_apps(  # only this mean reads a sum that has lost a client
        ArraySpec(),
        front_end="Compressed",
        feedback="efdiana(rate=0.25)",
        memory="per-node",
        mishaps=(Mishap("eviction", 2, 0),),
    ),
    "with a residual": _draw_with(
        {"strategy": "custom", "feedback": "ef"}, other="frozen", who="odd", when="even"
    ),
    "unchanged entries": _draw_with({"strategy": "custom"}, behavior="sparse"),
    "variances down": _draw_with(_DOWNLINK, shape=(5, 80), behavior="columns"),
    "variances of the mean": _draw_with(shape=(200,), behavior="packed", start="zeros"),
    "zeros of the mean": _draw_with(behavior="pruned"),
    "zeros up": _draw_with(other="pruned", who="first"),
    "zeros down": _draw_with(_DOWNLINK | {"edit": "prune"}),
    "variances up": _draw_with(_DOWNLINK, shape=(200,), behavior="packed"),
    "lossless rule": _draw_with(
        _DOWNLINK, shape=(72, 64), behavior="noisy", role="lossless rule"
    ),
    "size limit": _draw_with({"uplink": "budget(bytes=900)"}, behavior="pruned"),
    "bytes of few values": _draw_with(shape=(72, 64), behavior="binary"),
    "ordinary app": draw_apps(
        *(ArraySpec((72, 64)), ArraySpec((64,), start="zeros")),
        *(ArraySpec((), "int64"), ArraySpec(behavior="frozen"), ArraySpec((9, 40))),
        uplink="auto",
        feedback="ef",
        downlink="auto",
        mishaps=(),
        resume_after=0,
    ),
}
#: Apps in which clients hold different models. Most are long, and so take longer.
APPS_OUT_OF_STEP: dict[str, SearchStrategy[App]] = {
    "long absence": draw_ordinary_apps(
        downlink=[*_BOUNDED, True],
        absent=[tuple(range(1, 8)), tuple(range(2, 8)), (2, 3, 4, 6, 7, 8)],
        num_clients=[3],
        num_rounds=[10],
    ),
    "many clients": draw_ordinary_apps(
        downlink=[*_BOUNDED, True],
        is_sampled=[True],
        num_clients=[5, 7],
        num_rounds=[8],
    ),
    "own models": draw_ordinary_apps(
        downlink=_BOUNDED, own_models=["all", "head", "first"]
    ),
    "any array of a late client": _draw_with(
        {
            "downlink": True,
            "absent": (1, 2, 3, 4, 5),
            "num_clients": 3,
            "num_rounds": 7,
        },
        shape=(72, 64),
    ),
}


def _repeat_mishap(kind: str, rounds: range) -> tuple[Mishap, ...]:
    return tuple(Mishap(kind, round_, 1) for round_ in rounds)


def _list_node_changes(kind: str) -> list[tuple[Mishap, ...]]:
    """Return mishaps in which a key passes to another node before round 3."""
    others = [
        (),
        (Mishap("former node", 4, 0), Mishap("former node", 5, 0)),
        (Mishap(kind, 3, 1), Mishap(kind, 4, 0)),
        (Mishap("lost request", 2, 0),),
        (Mishap("late reply", 2, 0), Mishap("former node", 4, 0)),
        (Mishap("lost reply", 2, 0), Mishap("lost request", 3, 0)),
    ]
    return [(Mishap(kind, 3, 0), *mishaps) for mishaps in others]


_COMPRESSED = {
    "downlink": [True, "waterfill(nmse=0.02)", "topk(fraction=0.3)"],
    "shard_bytes": [None],
}
_PRIVATE = _COMPRESSED | {"replays": [False], "absent": [(1,), (1, 2), (2, 3)]}
#: The choices of `draw_ordinary_apps` for isolation and restarts, by a label of the
#: checks to be reached. Each suits every front end.
FLEET_CHOICES: dict[str, dict[str, list[Any]]] = {
    "other group": _PRIVATE
    | {"own_models": ["turns", "groups"], "num_clients": [5], "num_rounds": [4, 5]},
    "missed round": _PRIVATE
    | {"own_models": ["none"], "num_clients": [3, 4], "num_rounds": [5]},
    "other client": _PRIVATE
    | {
        "arrays": [(ArraySpec((72, 64)), ArraySpec((9, 40)))],
        "own_models": ["secret head"],
        "initial_arrays": ["body", "all"],
        "num_clients": [3],
        "num_rounds": [4],
    },
    "second message": _COMPRESSED
    | {
        "mishaps": [
            _repeat_mishap("restart", range(1, 5)),
            _repeat_mishap("restart before evaluation", range(1, 5))
            + _repeat_mishap("crash after reply", range(1, 4)),
            (
                *_repeat_mishap("restart", range(2, 5)),
                Mishap("repeated reply", 2, 1),
                Mishap("late reply", 3, 1),
            ),
            tuple(Mishap("restart", 3, client) for client in range(3)),
        ],
        "storage": ["context"],
        "evaluates": [True, False],
        "resume_after": [0, 2],
        "num_clients": [3],
        "num_rounds": [4],
    },
    "savings": _COMPRESSED
    | {
        "mishaps": [
            _repeat_mishap("restart", range(2, 8)),
            _repeat_mishap("divergence", range(2, 6)),
            (Mishap("late reply", 2, 1), *_repeat_mishap("reconnection", range(6, 9))),
        ],
        "own_models": ["none"],
        "evaluates": [False],
        "num_clients": [2],
        "num_rounds": [10],
    },
    "departed clients": _COMPRESSED
    | {
        "own_models": ["none", "all"],
        "has_checkpoint": [True],
        "num_connected": [2, 3],
        "num_clients": [12, 8],
        "num_rounds": [10],
    },
    **{
        kind: _COMPRESSED
        | {
            "mishaps": _list_node_changes(kind),
            "replays": [False],
            "own_models": ["none", "groups", "secret head"],
            "storage": ["file", "context"],
            "is_sampled": [False],
            "num_clients": [2, 3],
            "num_rounds": [5],
        }
        for kind in ("reused key", "old clone", "reconnection")
    },
}
#: Likewise for fleets with more references than the server encodes a model for. One
#: such app takes as long as ten others.
LARGE_FLEET_CHOICES: dict[str, list[Any]] = _COMPRESSED | {
    "arrays": [(ArraySpec((72, 64)),)],
    "uplink": ["topk(fraction=0.2)", "sign()"],
    "replays": [True, False],
    "own_models": ["none"],
    "storage": ["context"],
    "has_checkpoint": [True],
    "is_sampled": [False],
    "num_clients": [18, 20],
    "num_uneven_rounds": [5],
    "num_rounds": [11],
    "resume_after": [0, 0, 3, 6],
}
#: Loops that push and pull, and to which one client does not reply for long.
APPS_WITH_SILENT_CLIENT = draw_ordinary_apps(
    front_end=["CompressedGrid"],
    polls=[True],
    mishaps=[
        _repeat_mishap(f"lost {what}", range(2, 12)) for what in ("reply", "request")
    ],
    own_models=["none", "all"],
    resume_after=[0],
    num_clients=[2],
    num_rounds=[15],
    **_COMPRESSED,
)
APPS_OF_FLEETS = {
    label: draw_ordinary_apps(**choices) for label, choices in FLEET_CHOICES.items()
}
