"""Recognizes a model that the app has sent for training before.

A checkpoint seldom returns byte for byte: a module changes the dtype of a counter, a
file has float16, or the head is new. A model is therefore also known by its largest
changed array. Rounding twice equals rounding once, so that array's digest survives a
narrower dtype. Distances would not do, since cycles also come near earlier models.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

import torch

from fl_lowrank.downlink.reference_model import fingerprint
from fl_lowrank.downlink.target import Target
from fl_lowrank.flower.model import Model
from fl_lowrank.plan.values import compute_squared_norm

#: A return is noticed to the run's first model, and to so many of the latest ones.
_MAX_MODELS = 4096
#: An array is known in each of these. Float32 serves steps that float16 cannot resolve.
_DTYPES = torch.float32, torch.float16


@dataclass
class KnownModels:
    """The position of each model among all models of the run.

    Attributes
    ----------
    by_model, by_array : dict
        The positions by the digest of a model, and of one of its rounded arrays.
    """

    by_model: dict[str, int] = field(default_factory=dict)
    by_array: dict[str, int] = field(default_factory=dict)

    def find_position(
        self,
        target: Target,
        changed: Iterable[str],
        moves: Mapping[str, float],
        last_position: int,
    ) -> int:
        """Return a model's earlier position, or else give it the next one.

        Parameters
        ----------
        target : Target
            The model.
        changed : iterable of str
            The arrays that differ from the last model's.
        moves : Mapping
            The squared distances to the last model, of the arrays that may show a
            return.
        last_position : int
            The position of the last model.
        """
        key = abbreviate_digest(target.model)
        if key in self.by_model:
            return self.by_model[key]
        if self.by_model:
            position = max(last_position, *self.by_model.values()) + 1
            names = select_largest(target, changed)
        else:  # it is not yet known which arrays will be trained
            position, names = last_position, list(target.lossy)

        digests = list[str]()
        for dtype in _DTYPES:
            # A smaller move could leave the rounded array as it was, or restore it.
            far = [n for n in moves if moves[n] > _bound_rounding(target, n, dtype)]
            far = select_largest(target, far)
            for name in dict.fromkeys(far + names):
                if digest := _digest_array(target, name, dtype):
                    digests.append(digest)
                    if name in far:
                        position = min(position, self.by_array.get(digest, position))

        self.by_model[key] = position
        for digest in digests:
            self.by_array.setdefault(digest, position)
        _forget_oldest(self.by_model, _MAX_MODELS)
        _forget_oldest(self.by_array, 2 * len(_DTYPES) * _MAX_MODELS)
        return position


def abbreviate_digest(model: Model) -> str:
    """Return as much of a model's digest as tells the models of a run apart."""
    return model.digest[:16]


def select_largest(target: Target, names: Iterable[str]) -> list[str]:
    """Return the largest of some arrays, or nothing if there is none."""
    return sorted(names, key=lambda name: (-target.lossy[name].numel, name))[:1]


def _bound_rounding(target: Target, name: str, dtype: torch.dtype) -> float:
    """Return the largest squared distance of two arrays that are equal in a dtype."""
    info = torch.finfo(dtype)
    size = compute_squared_norm([target.projections[name]])
    return info.eps**2 * (size + target.lossy[name].numel * info.smallest_normal**2)


def _digest_array(target: Target, name: str, dtype: torch.dtype) -> str | None:
    """Return the digest of a rounded array; None if that could be any model's."""
    x = target.tensors[name].to(dtype)
    if not x.numel():
        return None
    low, high = x.aminmax()
    if not -torch.inf < low < high < torch.inf:
        return None
    return f"{fingerprint({name: x}, is_quick=True):x}"


def _forget_oldest(positions: dict[str, int], most: int) -> None:
    """Limit the number of digests, beside those of the first model."""
    if len(positions) > most:
        later = [digest for digest, position in positions.items() if position > 0]
        for digest in later[:-most]:
            del positions[digest]
