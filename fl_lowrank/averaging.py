"""The mean over workers that send each other compressed updates, by any transport.

Each worker has a `CompressedMean`. In every turn it sends one message to all workers,
and decodes the messages of all::

    mean = CompressedMean(parameters, "topk(fraction=0.01) >> natural()", rank=rank)
    data = mean.encode(gradients)
    gradients = mean.decode(messages)  # in the same order everywhere, its own included

This is a `ModelCodec` with a feedback around it, and the receiver's side of that
feedback. `ddp_comm_hooks` does the same inside PyTorch's ``DistributedDataParallel``.
"""

from __future__ import annotations

import warnings
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from . import feedback as feedbacks
from .default_device import cpu_by_default
from .errors import CompressionError, InputError, ProtocolError, SettingError
from .feedback import Tensors
from .model.codec import ModelCodec
from .model.compressed_sum import UpdateSum
from .model.pairing import fitted
from .mps import move_off_mps
from .numerics.entries import working_dtype
from .parsing.patterns import check_rules
from .parsing.scheduled import parse_scheduled
from .rng import stream
from .types import State
from .wire.framing import Buffer
from .wire.payloads import layout_of


@dataclass(frozen=True)
class _Turn:
    """A message of this worker, and what it will remember if the message counts."""

    data: bytes
    memory: dict[str, Tensor]
    compressors: State


class CompressedMean:
    """One worker's end of a mean over all workers, in which all weigh the same.

    Workers that decode the same messages in the same order get the same mean.

    Parameters
    ----------
    like : Mapping[str, Tensor]
        Tensors with the names, shapes, dtypes and devices of the updates, such as the
        parameters of a model.
    compressor : str
        A compressor, or rules by the names: ``"*.bias: f16(); *: powersgd(rank=4)"``.
        Settings may be schedules, whose rounds are turns.
    feedback : str
        The feedback around the compressor, see `fl_lowrank.feedback`. Updates in
        float16 and bfloat16 are stored and sent in float32.
    rank : int
        A number that no other worker has, so that each draws its own random numbers.
    seed : int
        Seed of the random numbers.

    Attributes
    ----------
    feedback : Feedback
        The feedback with all its settings.
    turn : int
        Number of turns that have ended.

    Raises
    ------
    SpecError
        If the text of the compressor is not understood.
    SettingError
        If a setting is out of range, or if the compressor cannot be used with the
        feedback for one of the tensors.

    Examples
    --------
    >>> gradient = {"weight": torch.tensor([3.0, 2.0, 0.0])}
    >>> mean = CompressedMean(gradient, "*: topk(k=1)", rank=0)
    >>> for _ in range(2):
    ...     print(mean.decode([mean.encode(gradient)])["weight"].tolist())
    [3.0, 0.0, 0.0]
    [0.0, 4.0, 0.0]
    """

    @cpu_by_default()
    def __init__(
        self,
        like: Tensors,
        compressor: str,
        feedback: str = "ef",
        *,
        rank: int,
        seed: int = 0,
    ) -> None:
        zeros = {
            name: torch.zeros_like(move_off_mps(x), dtype=working_dtype(x.dtype))
            for name, x in like.items()
        }
        self.layout = layout_of(zeros)
        self._like = {name: (x.device, x.dtype) for name, x in like.items()}
        self._work_devices = {name: x.device for name, x in zeros.items()}
        self._scheduled = parse_scheduled(compressor)
        for warning in check_rules("compressor", compressor, self.layout):
            warnings.warn(warning, stacklevel=2)
        codecs = [ModelCodec(text) for text in self._scheduled.texts]
        if any(codec.importance(self.layout) for codec in codecs):
            msg = (
                f"CompressedMean: cannot use {compressor}: there are no samples to "
                "find importance weights with; use topk"
            )
            raise SettingError(msg)
        self._codec = codecs[0]
        self.feedback = fitted(feedbacks.named(feedback), codecs, self.layout)
        self.turn = 0
        self._draws = stream(seed, rank)
        self._memory = self.feedback.init(zeros)
        self._total: dict[str, Tensor] = {}  # all memories, as far as receivers know
        self._compressors: State = {}
        self._sent: _Turn | None = None

    @cpu_by_default()
    def encode(self, update: Tensors) -> bytes:
        """Give this worker's message of a turn.

        The message counts once `decode` is called. If the turn is given up before that,
        the next message replaces this one, and nothing of the update is stored.

        Raises
        ------
        InputError
            If the update cannot be compressed, for instance because it is not finite.
        """
        own = {name: self._own(name, update.get(name)) for name in self.layout}
        memory, to_send = self.feedback.prepare(self._memory, own)
        text = self._scheduled.at(self.turn + 1)
        if text != str(self._codec):
            self._codec = ModelCodec(text)
        draws = self._draws.child(self.turn)
        data, compressors = self._codec.encode(to_send, self._compressors, draws)
        self._sent = _Turn(data, memory, compressors)
        return data

    @cpu_by_default()
    def decode(self, messages: Sequence[Buffer]) -> dict[str, Tensor]:
        """Give the mean of all workers' updates in a turn, and end the turn.

        Parameters
        ----------
        messages : sequence of bytes
            Messages of all workers, this one included, in the same order everywhere.

        Raises
        ------
        WireError
            If a message is damaged or of another model. The turn can be repeated then.
        """
        turn, messages = self._sent, list(messages)
        if turn is None or turn.data not in messages:
            msg = (
                "CompressedMean: expected the last message of this worker among the "
                f"{len(messages)} of the turn, found it missing; encode first, and add "
                "the new message to those of the others"
            )
            raise ProtocolError(msg)
        arrived, sent = self._summed(messages, messages.index(turn.data))
        count = len(messages)
        mean = self.feedback.estimate(self._total, arrived, count, count)
        self._memory = self.feedback.settle(turn.memory, sent, applied=True)
        self._total = {
            name: self._total.get(name, 0.0) + x
            for name, x in self.feedback.share(arrived).items()
        }
        self._compressors = turn.compressors
        self._sent = None
        self.turn += 1
        return {
            name: x.to(self._like[name][1]).to(self._like[name][0])
            for name, x in mean.items()
        }

    def state_dict(self) -> dict[str, Any]:
        """Give the state that this worker needs to continue; each worker saves its own.

        The tensors are those in use, and are never changed in place.
        """
        return {
            "feedback": str(self.feedback),
            "turn": self.turn,
            "memory": self._memory,
            "total": self._total,
            "compressors": self._compressors,
        }

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        """Continue from what `state_dict` gave; the compressor may be another one.

        Raises
        ------
        ProtocolError
            If the state belongs to another feedback or model.
        """
        memory, found = state_dict["memory"], state_dict["feedback"]
        shapes = {name: t.shape for name, t in self.layout.items()}
        if found != str(self.feedback) or not self.feedback.fits(memory, shapes):
            msg = (
                f"CompressedMean: expected a state of feedback {self.feedback} for "
                f"{len(shapes)} tensors, found one of {found} or of another model; let "
                "all workers begin without a state"
            )
            raise ProtocolError(msg)
        self.turn = state_dict["turn"]
        self._memory = {key: memory[key].to(x) for key, x in self._memory.items()}
        self._total = dict(state_dict["total"])
        self._compressors = dict(state_dict["compressors"])
        self._sent = None

    def _own(self, name: str, x: Tensor | None) -> Tensor:
        """Copy a tensor of the update, in the dtype in which it is stored."""
        expected = self.layout[name]
        if x is None or tuple(x.shape) != expected.shape:
            msg = (
                f"CompressedMean: tensor {name!r}: expected one of shape "
                f"{expected.shape}, found {x if x is None else tuple(x.shape)}; begin "
                "with the tensors that every update has"
            )
            raise InputError(msg)
        return move_off_mps(x).detach().to(expected.dtype, copy=True)

    def _summed(
        self, messages: Sequence[Buffer], own: int
    ) -> tuple[dict[str, Tensor], dict[str, Tensor]]:
        """Sum messages in their order, in float64; also decode that of this worker."""
        exact = self.feedback.has_share
        total, alone = (UpdateSum(self.layout, exact=exact) for _ in range(2))
        with_layout = ((data, self.layout) for data in messages)
        for worker, read in enumerate(total.read_all(with_layout)):
            if isinstance(read, CompressionError):
                raise read
            for sums in (total, alone) if worker == own else (total,):
                sums.put(str(worker), read)
        arrived, failed = total.close()
        for error in failed.values():
            raise error
        sent, _ = alone.close()
        return arrived, {
            name: x.to(self._work_devices[name], self.layout[name].dtype)
            for name, x in sent.items()
        }
