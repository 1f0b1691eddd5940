"""`SamplingSeed`: decides which clients a run samples."""

import random
from logging import INFO

from fl_lowrank.flower.internals import log
from fl_lowrank.rng import Rng, stream

from .. import overrides
from ..ledger import Purpose
from ..settings import Settings

#: Too many to guess from a few samples, and few enough for a signed 64-bit integer.
_SEED_BITS = 63
_SAMPLING = "Compressed: clients are sampled with seed=%s, %s"


class SamplingSeed:
    """The seed of client sampling: the setting, the checkpoint's, or a new one.

    Attributes
    ----------
    value : int, optional
        The seed; None until `choose` has drawn one.
    """

    def __init__(self, settings: Settings, stored: int | None) -> None:
        self._compresses = settings.uplink is not None
        self._is_given = settings.seed is not None
        self.value = settings.seed if self._is_given else stored

    def choose(self) -> int | None:
        """Return the seed; None if the run samples as Flower does.

        Without the setting, the first call draws the seed from the global ``random``,
        so that ``random.seed()`` decides which clients train, as with plain Flower.
        """
        if not self._compresses or not overrides.active.seeds_sampling:
            return None
        if self.value is None:
            self.value = random.getrandbits(_SEED_BITS)
        return self.value

    def derive_stream(self, purpose: Purpose, *keys: int) -> Rng | None:
        """Return the random stream of one sample of clients, if sampling is seeded."""
        seed = self.choose()
        return None if seed is None else stream(seed, purpose, *keys)

    def log_source(self) -> None:
        """Log the seed and its source, if the run has one."""
        seed = self.choose()
        if seed is None:
            return
        if self._is_given:
            log(INFO, _SAMPLING, seed, "which random.seed() does not change")
        else:
            log(INFO, _SAMPLING, seed, "drawn from Python's random when the run began")
