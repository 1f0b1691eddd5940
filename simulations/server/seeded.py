"""Make the random draws of a user's strategy repeatable, in a simulation."""

import random
from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager

from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord
from flwr.serverapp import Grid

from fl_lowrank.rng import stream
from fl_lowrank.strategies.inner.traits import PRIVATE, may_aggregate_with

from ..common.seeding import randomize_generators, seed_generators
from .annealed import Annealed

#: Holds the state of ``random`` on the user's strategy, so that checkpoints store it.
_SAMPLING_STATE = "_simulation_sampling_state"


class Seeded(Annealed):
    """Seeds Python, NumPy and PyTorch for each call of the inner strategy.

    Each round and method has its own seed, so that a resume changes no draw. The
    exception is the noise of Flower's DP wrappers, which anyone who knows the seed
    could otherwise subtract from the model.
    """

    def configure_train(
        self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid
    ) -> Iterable[Message]:
        """Ask nodes to train, with seeded generators."""
        with self._seed_sampling("configure_train", server_round):
            return super().configure_train(server_round, arrays, config, grid)

    def aggregate_train(
        self, server_round: int, replies: Iterable[Message]
    ) -> tuple[ArrayRecord | None, MetricRecord | None]:
        """Aggregate the updates, with seeded generators unless DP adds noise."""
        with self._seed_call("aggregate_train", server_round):
            if may_aggregate_with(self.inner, PRIVATE):
                randomize_generators()
            return super().aggregate_train(server_round, replies)

    def configure_evaluate(
        self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid
    ) -> Iterable[Message]:
        """Ask nodes to evaluate, with seeded generators."""
        with self._seed_sampling("configure_evaluate", server_round):
            return super().configure_evaluate(server_round, arrays, config, grid)

    def aggregate_evaluate(
        self, server_round: int, replies: Iterable[Message]
    ) -> MetricRecord | None:
        """Aggregate the evaluations, with seeded generators."""
        with self._seed_call("aggregate_evaluate", server_round):
            return super().aggregate_evaluate(server_round, replies)

    def _seed_call(
        self, method: str, server_round: int
    ) -> AbstractContextManager[None]:
        draws = stream(self._settings.seed, method, server_round)
        return seed_generators(draws.key % 2**63)

    @contextmanager
    def _seed_sampling(self, method: str, server_round: int) -> Iterator[None]:
        """Seed a call so that it samples the clients that a built-in strategy would.

        `Compressed` seeds ``random`` for each sample, except with the uplink ``none``.
        All samples of such a run come from one sequence, which is continued here.
        """
        state = vars(self.inner).get(_SAMPLING_STATE, random.getstate())
        with self._seed_call(method, server_round):
            random.setstate(state)
            yield
            if random.getstate() != state:
                vars(self.inner)[_SAMPLING_STATE] = random.getstate()
