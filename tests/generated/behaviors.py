"""What clients and the server do to the arrays of a generated app.

Each behavior is deterministic, and continuous in the received array, so that two runs
that differ by rounding stay close.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass, replace

import numpy as np

from tests.generated.app import CLIPPING_NORM, RESTARTS, SECRET_MODELS, App, ArraySpec

#: The arrays of a model, by their index in `App.arrays`.
Model = dict[int, np.ndarray]
#: In an app with troubles, a client starts again if an array has a larger entry.
_MAX_SOUND_ENTRY = 10.0


@dataclass(frozen=True)
class Step:
    """The inputs of a behavior, in float64 and with the shape of the array.

    Attributes
    ----------
    x, y : ndarray
        The received array, and the result of an ordinary step towards ``target``.
    common, noise : ndarray
        Normal values: the same for all clients and rounds, and new each time.
    first : ndarray
        The model's first array after training, if it has this shape; otherwise ``y``.
    """

    x: np.ndarray
    y: np.ndarray
    target: np.ndarray
    common: np.ndarray
    noise: np.ndarray
    first: np.ndarray


def _symmetrize(x: np.ndarray) -> np.ndarray:
    return (x + x.T) / 2 if x.shape == x.T.shape else x


def _normalize(x: np.ndarray) -> np.ndarray:
    positive = np.abs(x) + 0.01
    return positive / positive.sum(-1, keepdims=True) if x.ndim else positive


def _spread(x: np.ndarray) -> np.ndarray:
    """Return scales of 1 for every tenth entry, and of 0.001 for the others."""
    return np.where(np.arange(x.size).reshape(x.shape) % 10, 0.001, 1.0)


def _pack(weights: np.ndarray, variances: np.ndarray) -> np.ndarray:
    """Return an array whose first quarter holds variances."""
    places = np.arange(weights.size).reshape(weights.shape)
    return np.where(4 * places < weights.size, variances, weights)


BEHAVIORS: dict[str, Callable[[Step], np.ndarray]] = {
    "trained": lambda s: s.y,
    "frozen": lambda s: s.x,
    "pruned": lambda s: np.where(np.abs(s.common) < 0.6, 0.0, s.y),
    "sparse": lambda s: np.where(s.noise > 0.0, s.y, s.x),
    "sparse delta": lambda s: np.where(s.noise > 0.0, s.y - s.x, 0.0),
    "decayed": lambda s: np.where(_spread(s.x) < 1.0, 0.5 * s.x, s.y),
    "collapsed": lambda s: np.where(_spread(s.x) < 1.0, 0.2 * s.noise * s.x, s.y),
    "columns": lambda s: _pack(s.y.T, 0.5 * np.abs(s.x.T) + 1e-5).T,
    "recomputed": lambda s: s.target + 0.002 * s.noise,
    "clamped": lambda s: s.y.clip(-0.0625, 0.0625),
    "non-negative": lambda s: s.y.clip(0.0),
    "variances": lambda s: 0.7 * np.abs(s.x) + 0.3 * (5.0 * s.target) ** 4 + 1e-4,
    "packed": lambda s: _pack(s.y, 0.2 * np.abs(s.x) + 30.0 * s.target**4 + 1e-6),
    "reset": lambda s: 0.0 * s.common,
    "delta": lambda s: s.y - s.x,
    "noisy": lambda s: s.y + 0.1 * s.noise,
    "masked": lambda s: s.y + 2.0 * s.noise,
    "binary": lambda s: 1.0 * (s.common + 0.5 * s.noise > 0.0),
    "symmetric": lambda s: _symmetrize(s.y),
    "probabilities": lambda s: 0.8 * s.x + 0.2 * _normalize(s.target),
    "uneven": lambda s: s.x + (s.y - s.x + 0.01 * s.noise) * _spread(s.x),
    "copied": lambda s: s.first,
    "averaged": lambda s: 0.8 * s.x + 0.2 * s.first,
    # Without a first array to follow, an array squares itself, and could overflow.
    "squares": lambda s: np.minimum(s.first**2, 100.0) + 1e-3,
    "moments": lambda s: 0.9 * np.abs(s.x) + 0.01 * (1.0 + s.noise**2),
}
#: The behaviors that depend on the model's first array.
FOLLOWERS = ("copied", "averaged", "squares")
#: The initial values, from normal ones, for behaviors that need others.
_STARTS: dict[str, Callable[[np.ndarray], np.ndarray]] = {
    "non-negative": np.abs,
    "variances": lambda x: x**2 + 1e-4,
    "packed": lambda x: _pack(x, x**2 + 1e-4),
    "binary": lambda x: 1.0 * (x > 0.0),
    "symmetric": _symmetrize,
    "probabilities": _normalize,
    "uneven": lambda x: x * _spread(x),
    "decayed": lambda x: x * _spread(x),
    "collapsed": lambda x: x * _spread(x),
    "columns": lambda x: _pack(x.T, x.T**2).T,
    "moments": np.zeros_like,
}
EDITS: dict[str, Callable[[np.ndarray], np.ndarray]] = {
    "none": lambda x: x,
    "decay": lambda x: 0.75 * x,
    "prune": lambda x: np.where(np.arange(x.size).reshape(x.shape) % 3, x, 0.0),
    "clamp": lambda x: x.clip(-0.125, 0.125),
}


def to_real(x: np.ndarray) -> np.ndarray:
    """Convert to float64; a complex array gets a last axis for its two parts."""
    real = np.stack([x.real, x.imag], -1) if x.dtype.kind == "c" else x
    return np.asarray(real, np.float64)


def from_real(x: np.ndarray, dtype: str | np.dtype) -> np.ndarray:
    is_complex = np.dtype(dtype).kind == "c"
    return np.array(x[..., 0] + 1j * x[..., 1] if is_complex else x, dtype)


def _draw_normal(app: App, shape: tuple[int, ...], *key: int) -> np.ndarray:
    return np.random.default_rng((app.seed, *key)).standard_normal(shape)


def _create_array(app: App, index: int) -> np.ndarray:
    spec = app.arrays[index]
    if spec.role == "text":
        return np.array(["round 0"])
    shape = to_real(np.zeros(spec.shape, spec.dtype)).shape
    if spec.start == "zeros":
        return np.zeros(spec.shape, spec.dtype)
    if not spec.is_float:
        return _count(spec, shape, 0)
    x = 0.1 * _draw_normal(app, shape, index, 1)
    x = np.array(_STARTS.get(spec.behavior, np.asarray)(x))
    if spec.start == "infinite":
        x.reshape(-1)[::5] = -np.inf
    return from_real(x, spec.dtype)


def _count(spec: ArraySpec, shape: tuple[int, ...], steps: int) -> np.ndarray:
    counts = np.arange(np.prod(shape, dtype=int)).reshape(shape) + steps
    return np.array(counts % (2 if spec.dtype == "bool" else 100), spec.dtype)


def create_model(app: App) -> Model:
    """Return the initial model."""
    known = (i for i, spec in enumerate(app.arrays) if spec.role != "new")
    return {index: _create_array(app, index) for index in known}


def select_initial_arrays(app: App, client: int) -> Model:
    """Return the arrays of the initial model that a client has by itself."""
    if app.initial_arrays == "none" or (app.initial_arrays, client % 2) == ("odd", 0):
        return {}
    pairs = list(create_model(app).items())
    return dict(pairs[:-1] if app.initial_arrays == "body" else pairs)


def personalize_model(app: App, model: Model, client: int) -> Model:
    """Return the model that the server sends to a client."""
    if app.own_models == "none" or (app.own_models == "first" and client > 0):
        return dict(model)
    indices = list(model)[-1:] if app.own_models.endswith("head") else list(model)
    return model | {
        index: _personalize_array(app, model[index], index, client)
        for index in indices
        if app.arrays[index].is_float
    }


def _personalize_array(app: App, x: np.ndarray, index: int, client: int) -> np.ndarray:
    """Scale the entries of an array, which keeps its zeros and signs."""
    real = to_real(x)
    if app.own_models in SECRET_MODELS:
        owner = client if app.own_models == "secret head" else client % 2
        factor = 1.0 + 0.3 * np.tanh(_draw_normal(app, real.shape, index, 5, owner))
    else:
        factor = 1.0 + 0.02 * (client + 1) * (-1) ** client
    return from_real(factor * real, x.dtype)


def train_model(app: App, received: Model, client: int, round_: int) -> Model:
    """Return the model that a client's training produces."""
    trained: Model = {}
    for index, spec in enumerate(app.arrays):
        x = received[index] if index in received else _create_array(app, index)
        if app.has_troubles and not (np.abs(x) < _MAX_SOUND_ENTRY).all():
            x = _create_array(app, index)
        behavior = spec.select_behavior(client, round_)
        if spec.role == "text":
            y = np.array([f"round {round_} of client {client}"])
        elif spec.is_float:
            step = _prepare_step(app, index, to_real(x), trained, client, round_)
            y = np.where(np.isinf(to_real(x)), to_real(x), BEHAVIORS[behavior](step))
            y = from_real(y, spec.dtype)
        elif behavior == "frozen":  # plain Flower has turned the array into floats
            y = np.array(np.rint(to_real(x)), spec.dtype)
        else:
            y = _count(spec, x.shape, round_ * (client + 1))
        trained[index] = y.reshape(-1) if spec.role == "flattened" else y
    return _clip_update(received, trained) if app.clips else trained


def spoil_model(app: App, trained: Model, mishaps: set[str]) -> Model:
    """Return what a client with these mishaps replies instead of its trained model."""
    if "no examples" in mishaps:
        return create_model(app)
    x = trained[0].copy()
    if "huge update" in mishaps:
        # The squares of the last two sizes overflow in float32.
        x += (1e4, 1e12, 1e20, 1e30)[app.seed % 4] * _draw_normal(app, x.shape, 6)
    if "non-finite update" in mishaps:
        x.flat[:: 1 + app.seed % 7] = (np.nan, np.inf, -np.inf)[app.seed % 3]
        if (app.front_end, app.strategy) != ("Compressed", "FedAvg"):
            x.fill(np.nan)  # the app's own code would get anything else as it is
    return trained | {0: x}


def _clip_update(received: Model, trained: Model) -> Model:
    update = {i: to_real(y) - received[i] for i, y in trained.items()}
    norm = math.hypot(*map(np.linalg.norm, update.values()))
    scale = CLIPPING_NORM / max(norm, CLIPPING_NORM)
    return {
        i: (received[i] + scale * update[i]).astype(y.dtype) for i, y in trained.items()
    }


def _prepare_step(
    app: App, index: int, x: np.ndarray, trained: Model, client: int, round_: int
) -> Step:
    x = np.where(np.isinf(x), 0.0, x)
    common = _draw_normal(app, x.shape, index, 2)
    target = 0.1 * _draw_normal(app, x.shape, index, 1) + 0.05 * common
    target += 0.03 * _draw_normal(app, x.shape, index, 3, client)
    noise = _draw_normal(app, x.shape, index, 4, client, round_)
    y = x + app.compute_rate(client, round_) * (target - x + 0.01 * noise)
    y -= app.weight_decay * x
    # A copy of an array that is not returned itself would take over that array's name.
    is_usable = trained and app.arrays[0].select_behavior(client, round_) == "trained"
    first = to_real(trained[0]) if is_usable and app.arrays[0].is_float else y
    is_usable = first.shape == y.shape and np.isfinite(first).all()
    return Step(x, y, target, common, noise, first if is_usable else y)


def edit_model(app: App, model: Model, round_: int) -> Model:
    """Return the arrays that the server replaces after a round."""
    if app.edit in RESTARTS:
        seed = app.seed + (app.edit == "new weights")
        return create_model(replace(app, seed=seed)) if round_ == 2 else {}
    if app.edit == "none" or not round_ or round_ % 2:
        return {}
    return {
        index: from_real(np.asarray(EDITS[app.edit](to_real(x))), x.dtype)
        for index, x in model.items()
        if app.arrays[index].is_float and app.arrays[index].start != "infinite"
    }
