"""Describes an app with secure aggregation, and draws such apps from a seed."""

import random
from dataclasses import dataclass, fields, replace
from typing import NamedTuple

_ORDINARY_KINDS = ("weights", "smooth", "padded", "from zeros", "frozen")
#: Clients train these kinds of arrays, and compute the values of all other kinds.
TRAINED_KINDS = (*_ORDINARY_KINDS, "pruned", "positive", "with variances")
COMPUTED_KINDS = ("integers", "statistics", "listed as exact")
#: What clients return in a round. The server adds deltas to its model, and keeps its
#: model after the last three.
REPLIES = ("weights", "deltas", "gradients", "squared gradients", "one NaN")
LATE_STAGES = ("unmask", "second request")  # after the masked reply
STAGES = ("setup", "share_keys", "collect_masked_vectors", *LATE_STAGES)
#: A client leaves before one of the stages, or has one of these mishaps.
MISHAPS = (*STAGES, "lost reply", "lost state", "not sampled")

_LARGE_SHAPES = ((96, 64), (6000,), (32, 24, 3, 3), (300, 128))
_OTHER_SHAPES = ((), (10,), (8, 8), (2000,), (40, 32), (1, 5000))


def _format_call(value: object, defaults: dict[str, object]) -> str:
    """Return the call that creates a value, without its default arguments."""
    changed = (name for name in defaults if getattr(value, name) != defaults[name])
    arguments = ", ".join(f"{name}={getattr(value, name)!r}" for name in changed)
    return f"{type(value).__name__}({arguments})"


class Array(NamedTuple):
    kind: str = "weights"
    shape: tuple[int, ...] = (96, 64)
    dtype: str = "float32"

    @property
    def has_deltas(self) -> bool:
        """Whether clients subtract the received array in a round of deltas."""
        return self.kind not in ("integers", "statistics")


class Round(NamedTuple):
    """``step`` scales the clients' updates, and ``share`` their numbers of examples."""

    reply: str = "weights"
    step: float = 1.0
    share: float = 1.0

    def __repr__(self) -> str:
        return _format_call(self, self._field_defaults)


class Mishap(NamedTuple):
    kind: str
    round: int
    client: int


class Ranges(NamedTuple):
    """The arguments of Flower's workflow, with its defaults."""

    max_weight: float = 1000.0
    clipping_range: float = 8.0
    quantization_range: int = 2**22
    modulus_range: int = 2**32


_DEFAULT_RANGES = Ranges()
_OTHER_RANGES = (
    Ranges(max_weight=20_000.0),
    Ranges(clipping_range=128.0),
    Ranges(clipping_range=0.25),
    Ranges(quantization_range=2**16, modulus_range=2**20),
    Ranges(quantization_range=3_000_001, modulus_range=2**24),
    Ranges(quantization_range=2**26, modulus_range=2**40),
    Ranges(modulus_range=2**50),
)


@dataclass(frozen=True)
class SecureApp:
    """An app whose ``repr`` is a literal that reproduces it."""

    arrays: tuple[Array, ...] = (Array(),)
    rounds: tuple[Round, ...] = (Round(),) * 3
    examples: tuple[int, ...] = (200, 200, 200)  # of each client
    ranges: Ranges = _DEFAULT_RANGES
    preset: str = "default"
    uplink: str = "auto"
    downlink: str | bool | None = "auto"
    mishaps: tuple[Mishap, ...] = ()
    resume_after: int = 0  # a round, or 0 for a run without a resume
    has_plain_client: bool = False  # the last client lacks `CompressionMod`
    evaluates: bool = False  # on the clients
    restores_dtypes: bool = False  # of the floats, which Flower widens on the server
    seed: int = 0

    def __repr__(self) -> str:
        return _format_call(self, {x.name: x.default for x in fields(self)})

    @property
    def is_ordinary(self) -> bool:
        """Whether healthy clients train weights, with a preset and default ranges."""
        return (
            all(round_.reply == "weights" for round_ in self.rounds)
            and all(x.kind in _ORDINARY_KINDS or not x.shape for x in self.arrays)
            and all(mishap.kind == "not sampled" for mishap in self.mishaps)
            and (self.uplink, self.downlink) == ("auto", "auto")
            and self.ranges == _DEFAULT_RANGES
            and not self.has_plain_client
        )

    def has_mishap(self, kind: str, round_: int, client: int) -> bool:
        return Mishap(kind, round_, client) in self.mishaps


def draw_app(seed: str, theme: str | None = None) -> SecureApp:
    """Draw an ordinary app, and vary it by one of the `THEMES`."""
    rng = random.Random(seed)
    app = _draw_ordinary_app(rng)
    theme = theme or rng.choice((*THEMES, "anything", "anything", "anything"))
    return THEMES[theme](rng, app)


def _add_computed_arrays(rng: random.Random, app: SecureApp) -> SecureApp:
    kinds = "integers", "integers", rng.choice(COMPUTED_KINDS)
    return replace(app, arrays=(*app.arrays, *(_draw_array(rng, x) for x in kinds)))


def _insert_gradients(rng: random.Random, app: SecureApp) -> SecureApp:
    rounds, size = list(app.rounds), rng.choice((1.0, 0.1, 0.01))
    rounds[rng.randrange(1, len(rounds))] = Round("gradients", size)
    return replace(app, rounds=tuple(rounds))


def _miss_second_request(rng: random.Random, app: SecureApp) -> SecureApp:
    """Change the size of a round's sum, and let a client leave after its reply."""
    rounds, index = list(app.rounds), rng.randrange(1, len(app.rounds))
    changes = Round(share=0.02), Round(step=0.02), Round(step=0.15), Round(step=20.0)
    rounds[index] = rng.choice(changes)
    mishap = Mishap(rng.choice(LATE_STAGES), index + 1, 0)
    return replace(app, rounds=tuple(rounds), mishaps=(mishap,))


def _vary_anything(rng: random.Random, app: SecureApp) -> SecureApp:
    kinds = (*TRAINED_KINDS, *COMPUTED_KINDS)
    more = [_draw_array(rng, kind) for kind in rng.sample(kinds, rng.randint(0, 3))]
    rounds = tuple(_draw_round(rng) for _ in app.rounds)
    return replace(
        app,
        arrays=tuple(rng.sample([*app.arrays, *more], len(app.arrays) + len(more))),
        rounds=(Round("deltas"),) * len(rounds) if rng.random() < 0.1 else rounds,
        ranges=rng.choice(_OTHER_RANGES) if rng.random() < 0.4 else app.ranges,
        uplink=rng.choices(("auto", "identity()", "f16()"), (8, 1, 1))[0],
        downlink=rng.choices(("auto", True, None, "f16()"), (7, 1, 1, 1))[0],
        mishaps=_draw_mishaps(rng, app, MISHAPS),
        has_plain_client=rng.random() < 0.15,
    )


#: The narrow themes reach combinations that are rare among unrestricted apps.
THEMES = {
    "ordinary": lambda rng, app: app,
    "computed arrays": _add_computed_arrays,
    "gradients": _insert_gradients,
    "missed second request": _miss_second_request,
    "anything": _vary_anything,
}


def _draw_ordinary_app(rng: random.Random) -> SecureApp:
    dtype = rng.choices(("float32", "float64", "float16"), (6, 2, 1))[0]
    arrays = [Array("weights", rng.choice(_LARGE_SHAPES), dtype)]
    kinds = rng.sample(_ORDINARY_KINDS, rng.randint(0, 2))
    arrays += [_draw_array(rng, kind)._replace(dtype=dtype) for kind in kinds]
    if rng.random() < 0.3:
        arrays.append(Array("integers", (), "int64"))  # as BatchNorm's counter
    num_rounds, num_clients = rng.randint(3, 5), rng.choice((3, 3, 3, 3, 3, 4, 5))
    app = SecureApp(
        arrays=tuple(arrays),
        rounds=(Round(),) * num_rounds,
        examples=tuple(rng.choices((20, 100, 200, 333, 1000), k=num_clients)),
        preset=rng.choice(("default", "default", "compact", "precise")),
        resume_after=rng.randrange(1, num_rounds) if rng.random() < 0.25 else 0,
        evaluates=rng.random() < 0.25,
        restores_dtypes=rng.random() < 0.25,
        seed=rng.randrange(1000),
    )
    return replace(app, mishaps=_draw_mishaps(rng, app, ("not sampled",)))


def _draw_array(rng: random.Random, kind: str) -> Array:
    shapes, dtypes = _LARGE_SHAPES + _OTHER_SHAPES, ("float32", "float32", "float64")
    if kind in ("smooth", "padded", "pruned", "with variances"):
        shapes = _LARGE_SHAPES
    if kind == "integers":
        dtypes = ("int64", "int32", "int8", "uint8", "bool")
    return Array(kind, rng.choice(shapes), rng.choice(dtypes))


def _draw_round(rng: random.Random) -> Round:
    return Round(
        reply=rng.choices(REPLIES, (24, 2, 3, 1, 1))[0],
        step=rng.choices((1.0, 0.0, 0.02, 0.2, 8.0), (12, 1, 2, 2, 2))[0],
        share=rng.choices((1.0, 0.02), (9, 1))[0],
    )


def _draw_mishaps(
    rng: random.Random, app: SecureApp, kinds: tuple[str, ...]
) -> tuple[Mishap, ...]:
    """Draw at most one mishap per round, so that two clients always remain."""
    return tuple(
        Mishap(rng.choice(kinds), number, rng.randrange(len(app.examples)))
        for number in range(1, len(app.rounds) + 1)
        if rng.random() < 0.4
    )
