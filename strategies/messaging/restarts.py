"""Notices that an app abandons its training for an earlier model or for new weights.

A client's residual and its reference then hold traces of the abandoned rounds, perhaps
of data that a site has deleted. The server compares the models, because clients receive
only approximations of them.

Models that training has derived from each other form a *series*. A run may have several
at a time, as for clusters of clients. A client restarts when it is to train a model of
another series than its last one, or an earlier model. Since no guess is complete, the
app can also *declare* a restart, which ends all series.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple, Self

import numpy as np

from fl_lowrank.downlink.precision import is_unrelated
from fl_lowrank.downlink.target import Target
from fl_lowrank.flower.model import Model
from fl_lowrank.sampling import Projections

from .known_models import KnownModels, abbreviate_digest, select_largest

#: Beside its client's own series, a model is compared with so many of the latest ones.
_MAX_COMPARISONS = 8
#: A series remembers so many arrays beside its last model's, as of other submodels.
_MAX_OTHER_ARRAYS = 1024


class Place(NamedTuple):
    """A model's series, and its position among all models of the run."""

    series: int = 0
    position: int = 0


@dataclass
class RestartTracker:
    """Follows the models that the app sends for training, and who has trained which.

    Attributes
    ----------
    known : KnownModels
        The position of each model.
    series : dict
        The last arrays of each series that a client is still on, the latest last. Their
        keys include the shape, since arrays of different shapes cannot be compared.
    clients : dict
        The place of the model that each client was last sent to train, unless a
        declared restart has followed.
    latest : Place
        Of the last model.
    trained : set of str
        The arrays that have ever changed from one model to the next.
    has_several : bool
        Whether the run has shown several models at a time, or in turns. An earlier
        model then restarts only the clients that have trained a later one.
    updated : set of str, optional
        The arrays of the last lossy updates; None until a reply has shown them. Others
        may be data or be recomputed, and so take an earlier value without a restart.
    is_declared, was_declared : bool
        Whether the app has declared that its next model restarts the training, and
        whether such a model has ever been placed.
    round : int
        The round of the last model.
    """

    known: KnownModels = field(default_factory=KnownModels)
    series: dict[int, Projections] = field(default_factory=lambda: {0: {}})
    clients: dict[str, Place] = field(default_factory=dict)
    latest: Place = field(default_factory=Place)
    trained: set[str] = field(default_factory=set)
    has_several: bool = False
    is_declared: bool = False
    was_declared: bool = False
    updated: set[str] | None = None
    round: int = 0
    _num_series: int = 1
    _places: dict[str, Place] = field(default_factory=dict)  # of that round's models
    _offers: dict[str, Place] = field(default_factory=dict)  # by client

    def is_placed(self, model: Model, round_: int) -> bool:
        """Return whether `place_model` has seen a model in this round."""
        is_current = round_ == self.round and not self.is_declared
        return is_current and abbreviate_digest(model) in self._places

    def place_model(
        self,
        target: Target,
        round_: int,
        client: str,
        mean_reply: Projections,
        *,
        is_refactored: bool,
    ) -> bool:
        """Find the series of a round's model; return whether it begins a new one.

        ``client`` is its first recipient. A model that resembles the ``mean_reply``, or
        that ``is_refactored``, continues the training however far it has moved.
        """
        if round_ != self.round or self.is_declared:
            self.round, self._places, self._offers = round_, {}, {}
            used = {self.latest.series, *(p.series for p in self.clients.values())}
            self.series = {i: x for i, x in self.series.items() if i in used}
        self.has_several |= bool(self._places)
        last = self._select_arrays(self.latest.series, target)
        moves = target.measure_moves(last)
        position = self._find_position(target, last, moves)

        if self.is_declared:
            self.is_declared, self.was_declared = False, True
            series, self.series, self.clients = None, {}, {}
        elif position < self.latest.position and not self.has_several:
            series = None
        elif is_refactored:
            series = self.clients.get(client, self.latest).series
            series = series if self.has_several else self.latest.series
        else:
            series = self._find_series(target, client, mean_reply)
        is_new = series is None
        if series is None:
            series, self._num_series = self._num_series, self._num_series + 1
            self.trained |= target.lossy.keys() - last.keys()
        elif series != self.latest.series:
            self.has_several = True

        self.trained |= {name for name, move in moves.items() if move}
        self._extend_series(series, target)
        self.latest = Place(series, position)
        self._places[abbreviate_digest(target.model)] = self.latest
        return is_new

    def is_only_successor(self, series: int) -> bool:
        """Return whether the round has one model so far, which continues a series."""
        return len(self._places) == 1 and self.latest.series == series

    def record_evaluation(self, target: Target) -> None:
        """Note the trained arrays of a model that may be abandoned after this use."""
        moves = target.measure_moves(self._select_arrays(self.latest.series, target))
        self.trained |= {name for name, move in moves.items() if move}

    def _select_arrays(self, series: int, target: Target) -> Projections:
        """Return a series' arrays that have the names and shapes of a model's."""
        arrays = self.series[series]
        keys = _label_arrays(target).items()
        return {name: arrays[key] for name, key in keys if key in arrays}

    def _extend_series(self, series: int, target: Target) -> None:
        new = {key: target.projections[n] for n, key in _label_arrays(target).items()}
        others = [x for x in self.series.pop(series, {}).items() if x[0] not in new]
        self.series[series] = dict(others[-_MAX_OTHER_ARRAYS:]) | new

    def _find_position(
        self, target: Target, last: Projections, moves: Mapping[str, float]
    ) -> int:
        names = [n for n in target.lossy if self.updated is None or n in self.updated]
        now = target.projections
        if names and all(n in last and np.array_equal(now[n], last[n]) for n in names):
            return self.latest.position  # whatever data comes with it
        changed = [name for name in names if moves.get(name) != 0.0]
        moves = {name: moves[name] for name in names if name in moves}
        if self.has_several:  # the others may be fixed heads, which return in turns
            main = select_largest(target, self.trained.intersection(names))
            moves = {name: moves[name] for name in main if name in moves}
        return self.known.find_position(target, changed, moves, self.latest.position)

    def _find_series(
        self, target: Target, client: str, mean_reply: Projections
    ) -> int | None:
        """Return the series that a model continues, if there is one."""
        own = self.clients.get(client, self.latest).series
        recent = [*reversed(self.series)][:_MAX_COMPARISONS]
        candidates = [own, *recent] if self.has_several else [*recent, own]
        for series in dict.fromkeys(candidates):
            moves = target.measure_moves(self._select_arrays(series, target))
            if not is_unrelated(target, moves):
                return series
        moves = target.measure_moves(mean_reply)
        return candidates[0] if moves and not is_unrelated(target, moves) else None

    def offer_model(self, client: str, model: Model) -> None:
        """Note which model of this round a client is about to be sent for training."""
        self._offers[client] = self._places[abbreviate_digest(model)]

    def restarts(self, client: str) -> bool:
        """Return whether a client must forget its past to train the offered model.

        A client that has not trained yet may have evaluated the abandoned models.
        """
        if self.owes_declared_restart(client):
            return True
        place = self._offers[client]
        own = self.clients.get(client, place if self.has_several else Place())
        return place.series != own.series or place.position < own.position

    def owes_declared_restart(self, client: str) -> bool:
        """Return whether a client has not trained since the last declared restart."""
        return self.was_declared and client not in self.clients

    def record_request(self, client: str) -> None:
        """Record that a client has been sent the offered model."""
        self.clients[client] = self._offers[client]

    def state_dict(self) -> dict[str, Any]:
        """Return the state for a checkpoint."""
        return {
            "positions": self.known.by_model,
            "array_positions": self.known.by_array,
            "series": [*self.series.items()],
            "clients": {client: [*place] for client, place in self.clients.items()},
            "latest": [*self.latest],
            "trained": sorted(self.trained),
            "several": self.has_several,
            "is_declared": self.is_declared,
            "was_declared": self.was_declared,
            "updated": None if self.updated is None else sorted(self.updated),
            "round": self.round,
            "num_series": self._num_series,
        }

    @classmethod
    def from_state_dict(cls, stored: Mapping[str, Any]) -> Self:
        """Restore the tracker from a checkpoint."""
        return cls(
            KnownModels(dict(stored["positions"]), dict(stored["array_positions"])),
            dict(stored["series"]),
            {client: Place(*place) for client, place in stored["clients"].items()},
            Place(*stored["latest"]),
            set(stored["trained"]),
            stored["several"],
            stored["is_declared"],
            stored["was_declared"],
            None if stored["updated"] is None else set(stored["updated"]),
            stored["round"],
            stored["num_series"],
        )


def _label_arrays(target: Target) -> dict[str, str]:
    return {name: f"{name} {[*x.shape]}" for name, x in target.lossy.items()}
