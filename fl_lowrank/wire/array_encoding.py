"""The encoding chosen for one array, on the uplink or the downlink."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal, TypeAlias

EncodingMode: TypeAlias = Literal["exact", "lossless", "relative", "coded", "ruled"]


@dataclass(frozen=True)
class ArrayEncoding:
    """How an array is encoded, and why.

    Attributes
    ----------
    mode : str
        The encoding mode. ``"exact"`` sends the array's values, without error feedback.
        All other modes send its update: ``"lossless"`` without loss, ``"relative"``
        with each entry rounded relative to its own magnitude, and ``"coded"`` with the
        request's compressor. ``"ruled"`` is ``"coded"`` for a normalization statistic
        that a rule names explicitly.
    why : str
        Reason for a non-default mode, if any; `fl_lowrank.strategies.advice` has the
        log message for each reason.
    is_delta : bool
        The array holds a model delta, so its update is taken relative to zero instead
        of the array that the server sent.
    """

    mode: EncodingMode = "coded"
    why: str = ""
    is_delta: bool = False


CODED = ArrayEncoding()
