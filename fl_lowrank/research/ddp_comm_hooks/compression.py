"""The DDP communication hook and its state."""

# Without `from __future__ import annotations`: DDP compares the annotations of a hook
# with the types themselves.

import warnings
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.nn.parallel import DistributedDataParallel

from ...errors import ProtocolError, SettingError, require_at_least, require_kind
from ...runtime.default_device import cpu_by_default
from ...types import all_finite
from ...wire.framing import checksum
from ..averaging import CompressedMean
from .collectives import Collectives

#: Status codes that a process sends instead of a size if it has no message.
_NOT_FINITE, _FAILED = -1, -2


@dataclass(frozen=True)
class _Bucket:
    """A bucket of gradients, held back until the last bucket of its step is ready."""

    buffer: Tensor
    gradients: dict[str, Tensor]  # views of the buffer
    reduced: torch.futures.Future[Tensor]


class CompressionState:
    """Settings and error-feedback state of `compression_hook` in one process.

    Parameters
    ----------
    model : DistributedDataParallel
        The model for which the hook will be registered.
    compressor : str
        A spec string: a compressor, or rules by parameter name such as
        ``"*.bias: f16(); *: powersgd(rank=4)"``. Settings may be schedules, in which
        each compressed step counts as a round.
    feedback : str
        The error-feedback method; see `fl_lowrank.feedback`.
    start_compression_iter : int
        Number of warm-up steps in which gradients are sent uncompressed.
    scaler : torch.amp.GradScaler, optional
        The loss scaler of mixed-precision training, if any. Residuals are stored
        unscaled, because the scale changes over time.
    seed : int
        Random seed for stochastic compressors.

    Attributes
    ----------
    iteration : int
        Number of steps so far, counting the backward passes that synchronize gradients.
    bytes_dense : int
        Bytes that this process would have passed to collectives without the hook.

    Raises
    ------
    SpecError
        If the spec string is invalid.
    SettingError
        If a setting is out of range, or the compressor of some parameter is
        incompatible with the error-feedback method.

    Warns
    -----
    UserWarning
        If the model has ``skip_all_reduce_unused_params=True``, with which the hook can
        hang.
    """

    def __init__(
        self,
        model: DistributedDataParallel,
        compressor: str,
        feedback: str = "ef",
        *,
        start_compression_iter: int = 0,
        scaler: torch.amp.GradScaler | None = None,
        seed: int = 0,
    ) -> None:
        require_kind("CompressionState", model, DistributedDataParallel, "DDP(model)")
        require_at_least(
            "CompressionState", "start_compression_iter", start_compression_iter, 0
        )
        if getattr(model, "skip_all_reduce_unused_params", False):  # new after 2.6
            msg = (
                "CompressionState: the model has skip_all_reduce_unused_params=True. "
                "The hook waits for the last bucket of each step, so backward() hangs "
                "if DDP skips that bucket; omit the option"
            )
            warnings.warn(msg, stacklevel=2)
        self.start_compression_iter = start_compression_iter
        self.iteration = 0
        self.bytes_dense = 0
        self._scaler = scaler
        self._names = {
            parameter: name
            for name, parameter in model.module.named_parameters()
            if parameter.requires_grad and name not in model.parameters_to_ignore
        }
        self._processes = Collectives(model.process_group)
        self._mean = CompressedMean(
            {name: parameter for parameter, name in self._names.items()},
            compressor,
            feedback,
            rank=self._processes.rank,
            seed=seed,
        )
        self._waiting: list[_Bucket] = []
        self._start_checked = False

    @property
    def bytes_sent(self) -> int:
        """Bytes that this process has passed to collectives."""
        return self._processes.num_bytes

    def state_dict(self) -> dict[str, Any]:
        """Return this process's state for a checkpoint; each rank saves its own."""
        return {
            "rank": self._processes.rank,
            "world_size": self._processes.size,
            "iteration": self.iteration,
            "mean": self._mean.state_dict(),
        }

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        """Restore the `state_dict` that the same rank saved in an earlier run.

        The compressor may differ from that of the earlier run.

        Raises
        ------
        ProtocolError
            If the state belongs to a different rank, world size, error-feedback method
            or model.
        """
        own = (self._processes.rank, self._processes.size)
        found = (state_dict["rank"], state_dict["world_size"])
        if found != own:
            msg = (
                "CompressionState: expected the state of process {} of {}, found "
                "that of process {} of {}; each process must load its own state. If "
                "the world size has changed, start all processes without a saved "
                "state, which loses only the residuals"
            ).format(*own, *found)
            raise ProtocolError(msg)
        self._mean.load_state_dict(state_dict["mean"])
        self.iteration = state_dict["iteration"]
        self._start_checked = False

    @cpu_by_default()
    def _reduce(
        self,
        bucket: dist.GradBucket,  # type: ignore[name-defined]  # missing from the stubs
    ) -> torch.futures.Future[Tensor]:
        """Queue a bucket; after the last one of a step, average all gradients."""
        buffer = bucket.buffer()
        if buffer.is_sparse:
            msg = (
                "CompressionState: expected dense gradients, found sparse ones; "
                "create embeddings without sparse=True"
            )
            raise SettingError(msg)
        if not self._start_checked:
            self._check_same_start(buffer.device)
        self.bytes_dense += buffer.nbytes
        if self.iteration < self.start_compression_iter:
            self.iteration += bucket.is_last()
            return self._processes.average(buffer)
        if bucket.index() == 0:  # an earlier step may have been aborted halfway
            self._waiting = []
        names = [self._names[parameter] for parameter in bucket.parameters()]
        gradients = dict(zip(names, _view_gradients(bucket), strict=True))
        devices = None if buffer.device.type == "cpu" else [buffer.device]
        reduced = torch.futures.Future[Tensor](devices=devices)
        self._waiting.append(_Bucket(buffer, gradients, reduced))
        if bucket.is_last():
            self._average(self._waiting)
            self._waiting = []
            self.iteration += 1
        return reduced

    def _check_same_start(self, device: torch.device) -> None:
        """Check once that all processes start from the same step and settings.

        Otherwise some could block forever in collectives that others never call.
        """
        settings = (
            f"{self._mean.feedback}, start_compression_iter="
            f"{self.start_compression_iter}, {self._mean.layout}"
        )
        digest = int.from_bytes(checksum(settings.encode()), "little")
        own = [self.iteration, digest]
        for rank, found in enumerate(self._processes.gather_numbers(own, device)):
            if found != own:
                what = f"step {found[0]}" if found[0] != own[0] else "other settings"
                msg = (
                    "CompressionState: expected all processes to begin at step "
                    f"{own[0]} with the same model, feedback and "
                    f"start_compression_iter, found {what} in process {rank}; load "
                    "states of the same step in all processes, or in none"
                )
                raise ProtocolError(msg)
        self._start_checked = True

    def _average(self, buckets: Sequence[_Bucket]) -> None:
        """Write the mean over all processes into the buckets of a step."""
        data, sizes = self._encode_and_share_sizes(buckets)
        device = buckets[0].buffer.device
        if _NOT_FINITE in sizes:
            for mean in [self._processes.average(b.buffer) for b in buckets]:
                mean.wait()
        else:
            messages = self._processes.gather_bytes(data, sizes, device)
            means = self._mean.decode(messages)
            for name, gradient in _gradients(buckets).items():
                gradient.copy_(means[name])
                if self._scaler is not None:
                    gradient.mul_(self._scaler.get_scale())
        for bucket in buckets:
            bucket.reduced.set_result(bucket.buffer)

    def _encode_and_share_sizes(
        self, buckets: Sequence[_Bucket]
    ) -> tuple[bytes, list[int]]:
        """Encode this process's message; return it with all processes' sizes."""
        data, size, error = b"", _NOT_FINITE, None
        if all(all_finite(bucket.buffer) for bucket in buckets):
            gradients = _gradients(buckets)
            if self._scaler is not None:
                scale = self._scaler.get_scale()
                gradients = {name: x / scale for name, x in gradients.items()}
            try:
                data = self._mean.encode(gradients)
                size = len(data)
            except Exception as found:  # notify the other processes before raising
                size, error = _FAILED, found
        device = buckets[0].buffer.device
        sizes = [size for (size,) in self._processes.gather_numbers([size], device)]
        if error is not None:
            raise error
        if _FAILED in sizes:
            msg = (
                f"CompressionState: process {sizes.index(_FAILED)} could not compress "
                "its gradients; see the error raised in that process"
            )
            raise ProtocolError(msg)
        return data, sizes


def compression_hook(
    state: CompressionState,
    bucket: dist.GradBucket,  # type: ignore[name-defined]  # missing from the stubs
) -> torch.futures.Future[Tensor]:
    """Average the gradients of all processes, using compressed messages.

    Register the hook with ``model.register_comm_hook(state, compression_hook)``.
    """
    return state._reduce(bucket)


def _view_gradients(
    bucket: dist.GradBucket,  # type: ignore[name-defined]  # missing from the stubs
) -> list[Tensor]:
    """Return a view of the bucket's buffer for each of its parameters.

    The parameters of a bucket have one dtype. Newer versions of PyTorch store complex
    gradients in a real buffer, and ``bucket.gradients()`` then covers only half of it.
    """
    parameters = bucket.parameters()
    if not parameters[0].is_complex():
        return list(bucket.gradients())
    values = bucket.buffer().view(parameters[0].dtype)
    parts = values.split([x.numel() for x in parameters])
    return [part.view(x.shape) for part, x in zip(parts, parameters, strict=True)]


def _gradients(buckets: Sequence[_Bucket]) -> dict[str, Tensor]:
    return {name: x for bucket in buckets for name, x in bucket.gradients.items()}
