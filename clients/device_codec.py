"""Encodes a client's updates as a request asks: on its CPU, and large ones on a GPU."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from logging import WARNING

import torch
from torch import Tensor

from fl_lowrank.compressors import Waterfill
from fl_lowrank.errors import SettingError
from fl_lowrank.flower.internals import log
from fl_lowrank.model.codec import ModelCodec, layout_of
from fl_lowrank.model.encoding import Encoded, read_payloads
from fl_lowrank.parsing.names import choices, find
from fl_lowrank.rng import Rng
from fl_lowrank.types import State
from fl_lowrank.wire.requests import Request

DEVICES = ("auto", "cpu", "cuda")

#: Seconds that a core takes to encode an entry: 9 to 20 ns with most compressors.
_ENTRY_SECONDS = 10e-9
#: Seconds that a GPU takes for a tensor of any size: some 20 kernels and 4 waits.
_TENSOR_SECONDS = 2e-4
_BUS_BYTES = 10e9  # a second, between the memories of CPU and GPU


def device_named(name: str) -> str:
    """Give the member of `DEVICES` that a text names; `SettingError` if none fits."""
    device = find(str(name), DEVICES)
    if device is None:
        msg = f"device: found {name!r}; {choices(str(name), DEVICES)}"
        raise SettingError(msg)
    return device


def is_quicker_on_gpu(update: Mapping[str, Tensor]) -> bool:
    """Whether a GPU encodes the update sooner, with the transfer and its waits."""
    numel = sum(x.numel() for x in update.values())
    size = sum(x.nbytes for x in update.values())
    on_cores = _ENTRY_SECONDS * numel / torch.get_num_threads()
    return on_cores > size / _BUS_BYTES + _TENSOR_SECONDS * len(update)


def check_gpu() -> None:
    """Say before training that there is no GPU for ``cuda``; `SettingError` then."""
    if not torch.cuda.is_available():
        msg = (
            "CompressionMod: expected a GPU for device='cuda', found none that "
            "PyTorch can use; remove device="
        )
        raise SettingError(msg)


class DeviceCodec(ModelCodec):
    """The codec that a request asks for; it encodes on the CPU or the GPU.

    Parameters
    ----------
    request : Request
        Names the compressor, and the step if clients share one.
    device : str
        One of `DEVICES`. ``auto`` uses the GPU for large updates if this process
        already uses CUDA, usually for training: starting CUDA takes longer than
        encoding most updates, and occupies GPU memory that others may need.
    weight : float
        Number by which updates were multiplied.
    prefixes : sequence of str
        See `ModelCodec.apart`.
    """

    def __init__(
        self,
        request: Request,
        device: str,
        weight: float = 1.0,
        prefixes: Sequence[str] = (),
    ) -> None:
        with_step, size = None, 0.0
        if request.overall:
            with_step, size = Waterfill(overall=request.overall), request.share
        elif request.step:
            with_step = Waterfill(step=request.step * weight)
        text, reads = request.codec, request.reads
        super().__init__(text, reads=reads, told=with_step, share=size, apart=prefixes)
        self.device = device

    def encode(
        self,
        update: Mapping[str, Tensor],
        state: State,
        rng: Rng,
        lossless: Collection[str] = (),
        relative: Collection[str] = (),
    ) -> Encoded:
        """Like `ModelCodec.encode`; the returned state is in CPU memory.

        Whatever fails on the GPU, usually for want of memory, the CPU does.
        """
        takes_gpu = self.device == "cuda"
        if self.device == "auto":
            # PyTorch gives this function no types.
            in_use = torch.cuda.is_initialized()  # type: ignore[no-untyped-call]
            takes_gpu = in_use and is_quicker_on_gpu(update)
        if takes_gpu:
            try:
                encoded = super().encode(
                    _on_gpu(update), _on_gpu(state), rng, lossless, relative
                )
                data, after = encoded
                after = {name: x.cpu() for name, x in after.items()}
                groups = (group for group, _ in encoded.parts)
                # Read back, payloads are in the memory of the CPU.
                read = read_payloads(data, layout_of(update))
                payloads = (payload for _, payload in read)
                parts = list(zip(groups, payloads, strict=True))
                return Encoded(data, after, parts, encoded.tied)
            except RuntimeError as error:  # cuBLAS and others have no class for it
                text = (
                    "CompressionMod: compression failed on the GPU, using the CPU: %s"
                )
                log(WARNING, text, str(error).partition("\n")[0] or "out of memory")
        return super().encode(update, state, rng, lossless, relative)


def _on_gpu(tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
    return {name: x.to("cuda") for name, x in tensors.items()}
