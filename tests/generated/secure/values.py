"""The first model of a secure app, and what its clients return."""

import numpy as np

from tests.generated.secure.app import Array, SecureApp

#: The standard deviations of weights, and of a client's usual update.
_WEIGHT, _UPDATE = 0.1, 0.003


def create_model(app: SecureApp) -> list[np.ndarray]:
    rng = np.random.default_rng(app.seed)
    return [np.asarray(_create_array(array, rng), array.dtype) for array in app.arrays]


def _create_array(array: Array, rng: np.random.Generator) -> np.ndarray:
    x = rng.normal(0.0, _WEIGHT, array.shape)
    match array.kind:
        case "integers":
            lowest, highest = _get_limits(array)
            return rng.integers(lowest, highest + 1, array.shape)
        case "from zeros":
            return np.zeros_like(x)
        case "smooth" if x.ndim > 1:  # long runs of one sign, as in trained filters
            return np.sort(x.reshape(len(x), -1)).reshape(x.shape)
    x = np.where(_select_variances(array), 0.01 + x**2, x)
    return np.where(_select_zeros(array), 0.0, x)


def _get_limits(array: Array) -> tuple[int, int]:
    return {"bool": (0, 1), "uint8": (0, 7)}.get(array.dtype, (-7, 7))


def _select_zeros(array: Array) -> np.ndarray:
    zeros = np.zeros(array.shape, bool)
    if array.kind == "padded":
        zeros[0] = True
    elif array.kind == "pruned":
        zeros.flat[::3] = True
    return zeros


def _select_variances(array: Array) -> np.ndarray:
    """Select all of a positive array; else a vector's run, or a row or a column."""
    selected = np.full(array.shape, array.kind == "positive")
    if array.kind == "with variances":
        selected[{1: np.s_[100:200], 2: np.s_[:, 1], 4: 1}[selected.ndim]] = True
    return selected


def compute_reply(
    app: SecureApp, received: list[np.ndarray], number: int, client: int
) -> list[np.ndarray]:
    """Return a client's arrays in a round."""
    reply, step, _ = app.rounds[number - 1]
    rng = np.random.default_rng((app.seed, number, client))
    arrays = []
    for array, x in zip(app.arrays, received, strict=True):
        noise = rng.standard_normal(x.shape)
        if array.kind == "integers":
            y = np.clip(np.rint(x + noise), *_get_limits(array))
        elif array.kind == "statistics":
            y = _WEIGHT * noise
        elif reply == "gradients":
            y = 3.0 * _UPDATE * step * noise
        elif reply == "squared gradients":
            y = _UPDATE * step * noise**2
        else:
            y = _train(array, x.astype(np.float64), _UPDATE * step * noise)
        if reply == "deltas" and array.has_deltas:
            y = y - x
        # Flower's quantization overflows in float16.
        dtype = "float32" if array.dtype == "float16" else array.dtype
        arrays.append(np.array(y, dtype))
    if reply == "one NaN" and client == 0:
        for floats in [y for y in arrays if y.dtype.kind == "f" and y.ndim][:1]:
            floats.flat[0] = np.nan
    return arrays


def _train(array: Array, x: np.ndarray, update: np.ndarray) -> np.ndarray:
    if array.kind == "frozen":
        return x
    x = np.where(_select_variances(array), x * np.exp(update / _WEIGHT), x + update)
    return np.where(_select_zeros(array), 0.0, x)
