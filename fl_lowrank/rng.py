"""Counter-based random numbers, passed explicitly as keyed streams.

Like a JAX key, an `Rng` is an immutable 64-bit value without a position. Drawing twice
from the same stream returns the same numbers; independent draws come from `Rng.child`.
Results therefore do not depend on the order of clients, on retries, or on which process
runs a client.

Each number is a hash of (key, counter): two rounds of the 32-bit mixer by C. Wellons
("lowbias32", 2018, public domain constants). It uses only integer arithmetic, so the
numbers are identical on every device, thread count and release, and client and server
can reproduce the same draws. They are not cryptographically secure.
"""

import hashlib
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from .errors import SettingError

_CHUNK = 1 << 16  # entries hashed at a time on a CPU, to stay in the cache
_MIXER = ((16, 0x21F0AAAD), (15, 0xD35A2D97), (15, 1))  # shift right, then multiply


def _signed(value: int) -> int:
    """Reinterpret a 32-bit pattern as a signed int32 value."""
    value &= 0xFFFFFFFF
    return value - (1 << 32) if value >= 1 << 31 else value


def _hash_host(first: int, key: int, out: npt.NDArray[np.uint32]) -> None:
    """Fill ``out`` with the hashes of consecutive counters, starting at ``first``."""
    size = min(_CHUNK, out.size)
    scratch, counters = np.empty(size, np.uint32), np.arange(size, dtype=np.uint32)
    for begin in range(0, out.size, _CHUNK):
        part = out[begin : begin + _CHUNK]
        shifted = scratch[: part.size]
        np.add(counters[: part.size], np.uint32(first + begin), out=part)
        for half in (key & 0xFFFFFFFF, key >> 32):
            part ^= np.uint32(half)
            for shift, factor in _MIXER:
                np.right_shift(part, np.uint32(shift), out=shifted)
                part ^= shifted
                if factor != 1:
                    part *= np.uint32(factor)


def _hash_device(first: int, key: int, count: int, device: torch.device) -> Tensor:
    """Hash ``count`` consecutive counters, starting at ``first``, on a device."""
    return _mixed(torch.arange(first, first + count, device=device), key)


def _mixed(counters: Tensor, key: int) -> Tensor:
    """Hash counters with PyTorch; the masks undo its sign-extending int32 shifts."""
    h = counters.to(torch.int32, copy=True)
    for half in (key & 0xFFFFFFFF, key >> 32):
        h ^= _signed(half)
        for shift, factor in _MIXER:
            h ^= (h >> shift) & ((1 << (32 - shift)) - 1)
            h *= _signed(factor)
    return h


@dataclass(frozen=True)
class Rng:
    """An immutable stream of random numbers, determined by its key.

    Attributes
    ----------
    key : int
        64 bits.
    """

    key: int

    def child(self, *keys: int | str) -> Rng:
        """Derive an independent stream, identified by ``keys``."""
        return stream(self.key, *keys)

    def bits32(
        self, count: int, device: torch.device | str = "cpu", start: int = 0
    ) -> Tensor:
        """Draw ``count`` int32 patterns, uniform over all 2^32.

        ``start`` skips ahead: ``bits32(n, start=s)`` equals ``bits32(s + n)[s:]``.
        `SettingError` is raised if ``start + count`` exceeds 2^32.
        """
        if start + count > 1 << 32:
            msg = (
                f"Rng.bits32: expected counters below 2^32, found {start + count}; "
                "use a child stream for each block"
            )
            raise SettingError(msg)
        device = torch.device(device)
        if device.type != "cpu":
            return _hash_device(start, self.key, count, device)
        out = np.empty(count, dtype=np.uint32)
        _hash_host(start, self.key, out)
        return torch.from_numpy(out.view(np.int32))

    def bits32_at(self, counters: Tensor) -> Tensor:
        """Draw only the values at the given counters: ``bits32(n)[counters]``.

        ``counters`` are int64 values below 2^32, of any shape. The result is on the
        same device.
        """
        return _mixed(counters, self.key)

    def uniform(
        self, count: int, device: torch.device | str = "cpu", start: int = 0
    ) -> Tensor:
        """Draw float32 multiples of 2^-24 in [0, 1); ``start`` skips ahead."""
        bits = self.bits32(count, device, start)
        return ((bits >> 8) & 0xFFFFFF).to(torch.float32).mul_(2.0**-24)

    def normal(self, *shape: int, device: torch.device | str = "cpu") -> Tensor:
        """Draw float32 standard normal numbers (Box-Muller).

        The logarithm and cosine may differ in the last bit between devices, so do not
        use this for draws that client and server must both reproduce.
        """
        count = 1
        for n in shape:
            count *= n
        half = (count + 1) // 2
        u = self.uniform(2 * half, device)
        radius = torch.sqrt(-2.0 * torch.log1p(-u[:half]))
        angle = u[half:] * (2.0 * torch.pi)
        pair = torch.cat((radius * torch.cos(angle), radius * torch.sin(angle)))
        return pair[:count].reshape(shape)

    def subset(self, k: int, d: int, device: torch.device | str = "cpu") -> Tensor:
        """Draw ``k`` of ``d`` positions without replacement, in increasing order.

        Selects the ``k`` smallest of ``d`` random 32-bit values. This is uniform over
        all subsets except for ties, which favor the smaller position.
        """
        draws = self.bits32(d, device).to(torch.int64)
        draws.mul_(1 << 31).add_(torch.arange(d, device=device))
        chosen = torch.topk(draws, k, largest=False, sorted=False).indices
        return chosen.sort().values


def stream(seed: int, *keys: int | str) -> Rng:
    """Create the stream for a seed and keys, such as (client, request, tensor).

    Different keys yield independent streams, and ``stream(s, "a", 1)`` is the same in
    every process. Do not use Flower's run or node IDs as keys, because they change in
    every run.
    """
    digest = hashlib.blake2b(digest_size=8)
    digest.update((seed & (2**64 - 1)).to_bytes(8, "little"))
    for key in keys:
        if isinstance(key, str):
            tag, part = b"s", key.encode()
        else:
            size = max(1, (key.bit_length() + 8) // 8)
            tag, part = b"i", key.to_bytes(size, "little", signed=True)
        digest.update(tag + len(part).to_bytes(4, "little") + part)
    return Rng(int.from_bytes(digest.digest(), "little"))
