"""Optimizer moments as named arrays, with their compressors and message format.

======================  ============================================================
``first/<parameter>``   the first moment: ``exp_avg`` of Adam, or a momentum
``second/<parameter>``  the second moment: ``exp_avg_sq`` of Adam
``steps/<parameter>``   the number of optimizer steps taken so far
======================  ============================================================

Adam divides by the square root of the second moments. If compression zeroes them while
the first moments remain, the optimizer steps explode. Second moments are therefore
compressed only through their square roots; see `Marginals` and `Root`.
"""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from itertools import chain

from torch import Tensor

from ...compressors import BySize, Identity, Marginals, Root
from ...errors import SettingError, WireError
from ...model.codec import Layout, ModelCodec, layout_of
from ...types import Compressor
from ...wire.framing import Buffer
from ...wire.manifest import Manifest
from ...wire.requests import MOMENTS_KEY

#: Key of the record that holds the moments in a message's content.
KEY = MOMENTS_KEY
FIRST, SECOND, STEPS = "first/", "second/", "steps/"

_MAX_REQUEST = 1 << 16


def is_first(name: str) -> bool:
    """Return whether an array name denotes a first moment."""
    return name.startswith(FIRST)


def are_moments(names: Iterable[str]) -> bool:
    """Return whether all names denote moments or step counts."""
    return all(name.startswith((FIRST, SECOND, STEPS)) for name in names)


def check_second(codec: ModelCodec) -> None:
    """Reject compressors that could round second moments to zero.

    Raises
    ------
    SettingError
        If a compressor is unsuitable; the message suggests alternatives.
    """
    for compressor in chain.from_iterable(map(_leaf_compressors, codec.compressors)):
        if not isinstance(compressor, Marginals | Root | Identity):
            msg = (
                f"moments: {compressor} would make second moments too small, and "
                "Adam, which divides by their square roots, would diverge; write "
                "marginals(), or compress the roots: root(svd(rank=4) >> "
                "uniform(bits=8))"
            )
            raise SettingError(msg)


def _leaf_compressors(compressor: Compressor) -> Iterator[Compressor]:
    """Yield the compressors inside any nested `BySize`, or the compressor itself."""
    if isinstance(compressor, BySize):
        yield from _leaf_compressors(compressor.small)
        yield from _leaf_compressors(compressor.large)
    else:
        yield compressor


def rules(first: str, second: str) -> str:
    """Combine the spec strings for first and second moments into one rule list."""
    parts = [f"{STEPS}*: identity()"]
    for prefix, text in ((FIRST, first), (SECOND, second)):
        found = ModelCodec(text).rules
        if isinstance(found, Compressor):
            parts.append(f"{prefix}*: {found}")
        else:
            parts += [f"{prefix}{rule.pattern}: {rule.compressor}" for rule in found]
    return "; ".join(parts)


def lossless(codec: ModelCodec, tensors: Mapping[str, Tensor]) -> list[str]:
    """Return the vectors, such as large biases, that must not be made low-rank.

    Reshaped to matrices they are far from rank 1, so the approximation would make
    optimizer steps much too large.
    """
    return [
        group.names[0]
        for group in codec.groups(layout_of(tensors))
        if len(group.layout.shape) == 1
        and isinstance(group.compressor, Root)
        and group.compressor.is_low_rank
    ]


def split(tensors: Mapping[str, Tensor]) -> tuple[dict[str, Tensor], dict[str, Tensor]]:
    """Separate first moments from all other arrays."""
    first = {name: x for name, x in tensors.items() if is_first(name)}
    return first, {name: x for name, x in tensors.items() if name not in first}


def split_layout(layout: Layout) -> tuple[Layout, Layout]:
    """Separate the layouts of first moments from all others."""
    first = {name: t for name, t in layout.items() if is_first(name)}
    return first, {name: t for name, t in layout.items() if name not in first}


@dataclass(frozen=True)
class MomentsMessage:
    """The moments that a client starts from, and the request for its new moments.

    Attributes
    ----------
    request : bytes
        A separate `Request`, because moments have their own protocol state.
    layout : Layout
        Layouts of the moments; empty in the first round.
    payload : Buffer
        All moments, encoded by `ModelCodec`.
    """

    request: bytes
    layout: Layout = field(default_factory=dict)
    payload: Buffer = b""

    def pack(self) -> bytes:
        """Serialize the message; each part has its own checksum."""
        size = len(self.request).to_bytes(4, "little")
        described = Manifest(new=self.layout).pack_framed()
        return b"".join((size, self.request, described, self.payload))

    @staticmethod
    def unpack(data: bytes) -> MomentsMessage:
        """Parse the output of `pack`; raise `WireError` if it is malformed."""
        end = 4 + int.from_bytes(data[:4], "little")
        if not 4 < end <= min(len(data), _MAX_REQUEST):
            msg = (
                f"moments: a message of {len(data)} bytes holds no request; it is "
                "corrupted"
            )
            raise WireError(msg)
        manifest, payload = Manifest.unpack_framed(memoryview(data)[end:])
        return MomentsMessage(data[4:end], manifest.new, payload)

    def tensors(self) -> dict[str, Tensor]:
        """Decode the moments; raise `WireError` if they do not match the layout.

        The result may differ from the server's copy in the last bits. That is harmless:
        the compression error of the client's reply is far larger, and the difference
        does not accumulate.
        """
        if not self.layout:
            return {}
        return ModelCodec.decode(self.payload, self.layout, alone=True)
