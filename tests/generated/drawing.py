"""The Hypothesis strategy of apps. The first of any choices is the simplest."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from hypothesis import strategies as st

from tests.generated.app import (
    DELAYS,
    LOSSES,
    MISHAPS,
    NODE_CHANGES,
    OPTIMIZERS,
    SECRET_MODELS,
    SHARE_RATES,
    TROUBLES,
    App,
    ArraySpec,
    Mishap,
)
from tests.generated.behaviors import BEHAVIORS, EDITS, FOLLOWERS


def _choose(*values: Any, weight: int = 1) -> st.SearchStrategy[Any]:
    """Draw one of the values; the first is ``weight`` times as likely as any other."""
    return st.sampled_from([values[0]] * weight + [*values[1:]])


_ARRAYS = st.builds(
    ArraySpec,
    shape=_choose((16, 16), (9, 40), (200,), (6, 4, 3, 3), (72, 64), (), weight=3)
    | st.lists(st.integers(0, 9), max_size=4).map(tuple),
    dtype=_choose(
        *("float32", "float16", "float64", "complex64", "complex128"),
        *("int64", "uint8", "bool"),
        weight=9,
    ),
    behavior=_choose(*BEHAVIORS, weight=14),
    other=_choose(*BEHAVIORS, "frozen", "frozen", "pruned", "recomputed"),
    who=_choose("none", "first", "others", "odd", "all", weight=2),
    when=_choose("always", "from 3", "until 2", "even"),
    start=_choose("usual", "zeros", "zeros", "infinite", weight=14),
    role=_choose(
        *("weight", "statistic", "exact", "personal", "new", "flattened", "text"),
        *("uplink rule", "lossless rule", "downlink rule"),
        weight=14,
    ),
)
_MISHAPS = st.builds(
    Mishap,
    kind=_choose(*MISHAPS),
    round=_choose(2, 1, 3, 4, weight=2),
    client=st.integers(0, 3),
)
_APPS = st.builds(
    App,
    arrays=st.lists(_ARRAYS, min_size=1, max_size=5).map(tuple),
    front_end=_choose("Compressed", "CompressedGrid", "legacy", "FedBuff", weight=3),
    strategy=_choose("FedAvg", "custom", "FedMedian", *OPTIMIZERS, weight=4),
    uplink=_choose(
        *("auto", "identity()", "identity()", "topk(fraction=0.2)", "sign()"),
        *("waterfill(ratio=0.03, nmse=0.3)", "powersgd(rank=1)"),
        *("topk(fraction=0.3) >> natural()", "budget(bytes=900)"),
        weight=3,
    ),
    downlink=_choose(None, True, True, "auto", "f16()", "topk(fraction=0.3)", weight=2),
    preset=_choose("default", "compact", "precise", weight=3),
    replays=_choose(False, True, True, weight=3),
    polls=st.booleans(),
    feedback=_choose(
        *("ef", "ef(ahead=0)", "ef(ahead=1)", "ef(decay=0.5)", "plain"),
        *("ef(precision=bfloat16)", "ef21", *SHARE_RATES),
        weight=9,
    ),
    memory=_choose("sum", "per-node"),
    has_memory_dir=st.booleans(),
    max_norm=_choose(None, 1000.0, weight=4),
    shard_bytes=_choose(None, 1, 1500, 5000, weight=4),
    num_threads=_choose(1, 2, weight=3),
    storage=_choose("context", "file", weight=3),
    num_clients=_choose(2, 3, 3, 4),
    num_rounds=_choose(1, 2, 3, 3, 4, 4, 4, 5, 5),
    is_sampled=_choose(False, True, weight=2),
    absent=_choose((), (1,), (1, 2), (2, 3), weight=9),
    own_models=_choose("none", "all", "head", "first", *SECRET_MODELS, weight=14),
    initial_arrays=_choose("none", "all", "body", "odd", weight=6),
    evaluates=_choose(False, True, weight=3),
    rates=_choose("constant", "decaying", "decaying", "paused", "by client", weight=2),
    examples_vary=st.booleans(),
    edit=_choose(*EDITS, weight=5),
    mishaps=st.lists(_MISHAPS, max_size=4).map(tuple),
    has_checkpoint=_choose(False, True, weight=5),
    resume_after=_choose(0, 1, 2, 3, weight=6),
    is_killed=st.booleans(),
    seed=st.integers(0, 999),
)


def draw_apps(*arrays: ArraySpec, **settings: Any) -> st.SearchStrategy[App]:
    """Draw apps that begin with the given arrays, and have the given settings."""

    def complete(app: App) -> App:
        own = arrays + app.arrays[len(arrays) :]
        return make_valid(replace(app, arrays=own, **settings))

    return _APPS.map(complete)


def draw_ordinary_apps(**choices: Sequence[Any]) -> st.SearchStrategy[App]:
    """Draw apps with ordinary weights, and with one of the choices for each setting."""
    shapes = [(72, 64)], [(72, 64), (200,)], [(24, 20, 3, 3), (9, 40)]
    ordinary = {
        "arrays": [tuple(map(ArraySpec, model)) for model in shapes],
        "rates": ["constant", "decaying"],
        "edit": ["none"],
    }
    drawn = {name: _choose(*values) for name, values in (ordinary | choices).items()}
    return st.builds(replace, _APPS, **drawn).map(make_valid)


def draw_decaying_apps() -> st.SearchStrategy[App]:
    """Draw apps with weight decay, whose first array is large enough for a factor."""

    def add_decay(app: App, decay: float, uplink: str) -> App:
        first = replace(app.arrays[0], shape=(72, 64))
        arrays = first, *app.arrays[1:]
        return make_valid(
            replace(app, arrays=arrays, weight_decay=decay, uplink=uplink)
        )

    uplinks = "auto", "waterfill(nmse=0.02)", "waterfill(bytes=2500)"
    apps = draw_apps() | draw_ordinary_apps(feedback=["ef"])
    return st.builds(add_decay, apps, _choose(0.05, 0.02), _choose(*uplinks))


def draw_late_apps() -> st.SearchStrategy[App]:
    """Draw deployed apps in which a client is late for some rounds in a row."""

    def delay(app: App, kinds: list[str], first: int, client: int, extra: int) -> App:
        delays = [Mishap(kind, first + i, client) for i, kind in enumerate(kinds)]
        num_rounds = max(app.num_rounds, delays[-1].round + extra)
        mishaps = (*delays, *app.mishaps)
        app = replace(app, is_deployed=True, num_rounds=num_rounds, mishaps=mishaps)
        return make_valid(app)

    front_ends = ["Compressed", "Compressed", "CompressedGrid", "FedBuff"]
    return st.builds(
        delay,
        draw_ordinary_apps(front_end=front_ends, downlink=[True, "auto"]) | draw_apps(),
        st.lists(_choose(*DELAYS, "lost request", weight=3), min_size=1, max_size=3),
        _choose(1, 2, 3),
        st.integers(0, 3),
        _choose(1, 2, 4),
    )


def draw_troubled_apps(*kinds: str, **choices: Sequence[Any]) -> st.SearchStrategy[App]:
    """Draw apps with the default compressors, whose training fails for some rounds.

    The first spell of trouble has one of the ``kinds``. The run lasts long enough for
    a first pause of five rounds, and for any pause that doubles with each failure.
    """

    def trouble(app: App, first: tuple, others: list[tuple]) -> App:
        mishaps = [
            Mishap(kind, round_, client)
            for kind, start, length, step in (first, *others)
            for round_ in range(start, start + length)
            for client in range(0, app.num_clients, step)
        ]
        num_rounds = 2 * max(mishap.round for mishap in mishaps) + 8
        return replace(app, mishaps=tuple(mishaps), num_rounds=num_rounds)

    def draw_spells(*kinds: str) -> st.SearchStrategy[tuple]:
        steps = _choose(1, 2, 4)  # all clients, every second one, or only the first
        return st.tuples(_choose(*kinds), _choose(1, 2, 3), _choose(1, 2, 3), steps)

    usual = {
        "uplink": ["auto"],
        "downlink": ["auto", True],
        "feedback": ["ef", "ef", "ef", "plain", "ef21"],
        "max_norm": [None],
        "rates": ["constant"],
        "own_models": ["none"],
        "shard_bytes": [None],
        "num_threads": [1],
        "resume_after": [0],
    }
    return st.builds(
        trouble,
        draw_ordinary_apps(**usual | choices),
        draw_spells(*kinds or TROUBLES),
        st.lists(draw_spells("restart", *TROUBLES), max_size=2),
    )


def draw_clipping_apps() -> st.SearchStrategy[App]:
    """Draw apps whose clients clip, with error feedback."""

    def restrict(app: App) -> App:
        arrays = ArraySpec(), ArraySpec((72, 64))
        feedback = app.feedback if app.feedback.startswith("ef(ahead") else "ef"
        rates = app.rates if app.rates == "decaying" else "constant"
        app = replace(app, arrays=arrays, feedback=feedback, rates=rates, edit="none")
        return make_valid(replace(app, clips=True, num_clients=4))

    return _APPS.map(restrict)


def make_valid(app: App) -> App:
    """Change what Flower or the manual does not allow, and what has no effect."""
    if app.front_end == "FedBuff":
        # A version has no moment at which all of its clients have trained.
        app = replace(app, strategy="FedAvg", is_killed=False)
        if app.own_models != "none":  # a queued evaluation gets the global model
            app = replace(app, evaluates=False)
        if app.rates == "by client":  # `App.compute_unit` needs rounds
            app = replace(app, rates="decaying")
    if app.own_models != "none" and app.gets_mean:
        app = replace(app, strategy="custom")  # a personal model needs its own reply
    if app.front_end != "CompressedGrid":
        app = replace(app, polls=False)
    if app.own_models == "turns":  # two of each group, and one that may be absent
        app = replace(app, num_clients=max(app.num_clients, 5), num_connected=None)
    if app.num_connected is not None:  # clients leave before the evaluation
        app = replace(app, evaluates=False, absent=())
    if app.num_clients == 2:  # Flower waits for two clients
        app = replace(app, absent=())
    if app.feedback.startswith(("diana", "dasha")) and app.uplink != "identity()":
        app = replace(app, uplink="randk(fraction=0.5)")
    if not (app.is_stateful and app.gets_mean):
        app = replace(app, memory="per-node" if app.is_stateful else "sum")
    if app.memory == "sum":
        app = replace(app, has_memory_dir=False)
    if not 0 < app.resume_after < app.num_rounds:
        app = replace(app, resume_after=0, is_killed=False)
    mishaps = {
        replace(mishap, client=mishap.client % app.num_clients): None
        for mishap in app.mishaps
        if mishap.round <= app.num_rounds and _can_happen(app, mishap)
    }
    raises = any(m.kind in ("crash", "divergence") for m in mishaps)
    if app.front_end == "legacy" or raises:
        mishaps = _spare_one_client(app, list(mishaps))
    arrays = [_make_array_valid(app, spec, i) for i, spec in enumerate(app.arrays)]
    has_rule = any(spec.role in ("uplink rule", "lossless rule") for spec in arrays)
    if has_rule and app.uplink.startswith("budget"):
        app = replace(app, uplink="auto")  # those arrays alone may exceed the budget
    arrays.sort(key=lambda spec: spec.role == "new")  # a list can only grow at its end
    if any("masked" in (spec.behavior, spec.other) for spec in arrays):
        app = replace(app, max_norm=None)  # a mask may exceed the norm limit
    return replace(app, arrays=tuple(arrays), mishaps=tuple(mishaps))


def _spare_one_client(app: App, mishaps: list[Mishap]) -> list[Mishap]:
    """Leave one reply in each round: if all fail, the server turns compression off."""
    failing = {
        (m.round, m.client) for m in mishaps if m.kind in (*LOSSES, "divergence")
    }
    spared = set()
    for round_, _ in failing:
        sampled = [(round_, client) for client in app.sample_clients(round_)]
        if failing.issuperset(sampled):
            spared.add(sampled[0])
    return [m for m in mishaps if (m.round, m.client) not in spared]


def _can_happen(app: App, mishap: Mishap) -> bool:
    if mishap.kind in NODE_CHANGES:
        return mishap.round > 1
    if mishap.kind in DELAYS:
        return app.is_deployed and app.front_end != "legacy"
    return {
        "eviction": app.front_end.startswith("Compressed"),
        "restart before evaluation": app.evaluates,
        # A lossless run is compared with plain Flower, which averages the NaN.
        "divergence": app.has_ordinary_weights and app.uplink != "identity()",
    }.get(mishap.kind, True)


def _make_array_valid(app: App, spec: ArraySpec, index: int) -> ArraySpec:
    is_legacy = app.front_end == "legacy"
    subtracts = app.front_end == "FedBuff" or app.strategy in OPTIMIZERS
    is_allowed = {
        "text": app.strategy == "custom",
        "new": index > 0 and not subtracts,
        "flattened": not (subtracts or is_legacy),
        "statistic": index > 0 and not is_legacy,
        "personal": index > 0,
        "uplink rule": spec.is_float,
        "lossless rule": spec.is_float,
        "downlink rule": spec.is_float and app.downlink is not None,
    }
    if not is_allowed.get(spec.role, True):
        spec = replace(spec, role="weight")
    if spec.who == "none":
        spec = replace(spec, other="trained", when="always")
    if spec.other == "collapsed":  # a known fault; see `test_regressions`
        spec = replace(spec, other="decayed")
    if any("copied" in (s.behavior, s.other) for s in app.arrays[1:index]):
        # Two copies may swap their names, by which the properties find their residuals.
        keys = [key for key in ("behavior", "other") if getattr(spec, key) == "copied"]
        spec = replace(spec, **dict.fromkeys(keys, "trained"))
    if spec.behavior in FOLLOWERS or spec.other in FOLLOWERS:
        spec = replace(spec, shape=app.arrays[0].shape)
    if spec.start == "infinite" and (subtracts or not spec.dtype.startswith("float")):
        spec = replace(spec, start="usual")
    if (spec.start, spec.role) == ("infinite", "new") and app.mishaps:
        spec = replace(spec, start="usual")  # a lone reply would count as diverged
    if app.strategy in ("FedMedian", "FedAdam") and spec.dtype.startswith("complex"):
        spec = replace(spec, dtype="float32")  # neither is continuous in such numbers
    if is_legacy and subtracts and spec.dtype == "bool":
        spec = replace(spec, dtype="int64")  # NumPy does not subtract booleans
    return spec
