"""The model of a request, and the layout of a reply to that request."""

import math
from collections.abc import Mapping
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any

import numpy as np
import torch
from flwr.app import ArrayRecord
from numpy.typing import NDArray

from ..errors import WireError
from ..model.codec import Layout
from ..model.decay import Decays, apply_decay, name_decays
from ..model.exact_arrays import split_lossy_and_exact
from ..plan.facts import NameFacts, Patterns, matches
from ..plan.rules import ArrayPlan, Mode, Reason, plan_by_name
from ..plan.values import compute_squared_norm
from ..wire.manifest import Manifest, Record
from ..wire.payloads import TensorLayout
from ..wire.requests import Reply
from .model import Model

#: A reply may add this many times the model's entries or its own bytes, or `_MAX_NEW`
#: if that is more.
_MAX_NEW_FACTOR = 8
_MAX_NEW = 1 << 20


@dataclass(frozen=True)
class ReplyLayout:
    """The layout of a reply, split into compressed and exact arrays.

    Attributes
    ----------
    manifest : Manifest
        The reply's manifest.
    records : tuple of Record
        Records of the reply.
    layout : Mapping
        Layouts of all arrays.
    lossy, exact : Mapping
        Layouts of the compressed arrays, and of the exact arrays that the reply
        contains.
    plans : Mapping
        The plans of all arrays.
    decays : Mapping
        See `SentModel.read_base`.
    """

    manifest: Manifest
    records: tuple[Record, ...]
    layout: Layout
    lossy: Layout
    exact: Layout
    plans: Mapping[str, ArrayPlan]
    decays: Decays

    def dtype_and_shape(self, name: str) -> tuple[str, tuple[int, ...]]:
        """Return the dtype and shape of an array that is new or has changed them."""
        dtype, shape = self.layout[name].dtype, self.layout[name].shape
        kind = torch.empty(0, dtype=dtype).numpy().dtype
        if name in self.manifest.complex and shape[-1:] == (2,) and kind.kind == "f":
            kind, shape = np.result_type(kind, np.complex64), shape[:-1]
        return str(kind), tuple(shape)

    def describe_difference(self, most: ReplyLayout) -> str | None:
        """Describe how the arrays differ from those of most replies, or return None."""
        own, usual = (
            {record.key + "/" + name for record in p.records for name in record.names}
            for p in (self, most)
        )
        more = ", ".join(sorted(own - usual)[:3]) or "none"
        missing = ", ".join(sorted(usual - own)[:3]) or "none"
        if own == usual:
            odd = next(
                (n for n, t in self.layout.items() if most.layout.get(n, t) != t), None
            )
            if not odd:
                return None
            return (
                f"its array {odd!r} is {self.layout[odd]}, but in most replies it is "
                f"{most.layout[odd]}; return the same names, shapes and dtypes"
            )
        return (
            f"its arrays differ from those of most replies (extra: {more}; missing: "
            f"{missing}); return the same names from all clients"
        )


class SentModel(Model):
    """The model that was sent to clients, with the array patterns of the request.

    Parameters
    ----------
    records : Mapping
        ArrayRecords of the request.
    patterns : Patterns, optional
        The settings that select arrays by name.
    """

    def __init__(
        self, records: Mapping[str, ArrayRecord], patterns: Patterns | None = None
    ) -> None:
        super().__init__(records)
        self._patterns = patterns = patterns or Patterns()
        self.personal = {n for n in self.arrays if matches(n, patterns.personal)}

    def reply_layout(self, reply: Reply, key: str = "") -> ReplyLayout:
        """Work out a reply's layout from its manifest; ``key`` names its first record.

        Raises
        ------
        WireError
            If the manifest does not match the model that was sent.
        """
        manifest = reply.manifest
        layout = manifest.layout(self.layout)
        widened = {
            name: TensorLayout(t.shape, torch.float32)
            for name, t in layout.items()
            if name in manifest.widened and t.dtype == torch.float16
        }
        layout |= widened
        new = sum(t.numel for t in manifest.new.values())
        size = max(sum(t.numel for t in self.layout.values()), len(reply.exact))
        most = max(_MAX_NEW_FACTOR * size, _MAX_NEW)
        if new > most:
            msg = (
                f"reply: expected new arrays with at most {most} entries, found {new}; "
                "include large arrays in the model that the server sends"
            )
            raise WireError(msg)
        records = manifest.records or self.records
        if not records:
            msg = "reply: it lists no records, and its request had none"
            raise WireError(msg)
        if not manifest.records and key:
            records = (replace(self.records[0], key=key), *self.records[1:])
        lossy, _ = split_lossy_and_exact(layout, self._patterns.exact, manifest.ruled)
        plans = {n: self._plan_of(n, t, manifest) for n, t in layout.items()}
        lossy = {n: t for n, t in lossy.items() if plans[n].mode is not Mode.EXACT}
        exact = {n: t for n, t in layout.items() if n not in lossy}
        unchanged = manifest.unchanged
        other_form = manifest.new.keys() & self.layout
        strange = (unchanged | manifest.bits) - exact.keys()
        strange |= unchanged - self.layout.keys()
        strange |= other_form & (unchanged | lossy.keys())
        listed = {r.prefix + name for r in manifest.records for name in r.names}
        strange |= manifest.renamed.keys() - listed
        strange |= manifest.complex - manifest.new.keys()
        strange |= manifest.widened - (widened.keys() - manifest.new.keys())
        decays = name_decays(manifest.decays, lossy)
        strange |= {n for n in decays if n in manifest.new or plans[n].base is None}
        if strange:
            msg = (
                f"reply: its manifest does not match the model in {sorted(strange)[:3]}"
            )
            raise WireError(msg)
        exact = {n: t for n, t in exact.items() if n not in unchanged}
        return ReplyLayout(manifest, records, layout, lossy, exact, plans, decays)

    def read_base(
        self, parts: ReplyLayout, name: str, where: slice | NDArray[np.int64]
    ) -> NDArray[np.float64]:
        """Return some flat entries of the array to which a reply's update is added.

        That is the array that was sent, times the reply's decay factor. It is zero for
        a delta, and for a new array.
        """
        x = self.views.get(name)
        if x is None or parts.plans[name].base is None:
            x = np.broadcast_to(0.0, parts.layout[name].numel)
        # Reshaping would copy all of an array in Fortran order, for each slice.
        flat = x.flat if x.ndim > 1 and not x.flags.c_contiguous else x.reshape(-1)
        base = flat[where].astype(np.float64)
        return apply_decay(base, parts.decays.get(name, 0.0), out=base)

    def measure_decays(self, decays: Decays) -> float:
        """Return how far decay factors move the model, as a norm."""
        return math.hypot(*(d * self._finite_norms[n] for n, d in decays.items()))

    @cached_property
    def _finite_norms(self) -> dict[str, float]:
        """Each array's norm, without the entries that no factor changes."""
        norms = {}
        for name, x in self.views.items():
            square = compute_squared_norm([x]) if x.dtype.kind == "f" else 0.0
            if not math.isfinite(square):
                square = compute_squared_norm([x[np.isfinite(x)]])
            norms[name] = math.sqrt(square)
        return norms

    def find_replaced_arrays(self, parts: ReplyLayout) -> dict[str, NDArray[Any]]:
        """Return the sent array that each array of a reply stands for, by flat name.

        That is the array that it derives from, or else the one whose name the strategy
        sees it under.
        """
        prefixes, replaced = {r.key: r.prefix for r in self.records}, {}
        for record in parts.records:
            prefix = prefixes.get(record.key, record.prefix)
            for name in record.names:
                flat = parts.manifest.flat_name(record, name)
                seen = (
                    name if len(parts.records) == len(prefixes) == 1 else prefix + name
                )
                if (x := self.views.get(flat, self.views.get(seen))) is not None:
                    replaced[flat] = x
        return replaced

    def _plan_of(
        self, name: str, layout: TensorLayout, manifest: Manifest
    ) -> ArrayPlan:
        if name in manifest.plans:
            return manifest.plans[name]
        if name in manifest.ruled:
            return ArrayPlan(Mode.COMPRESSED, Reason.NAMED, name)
        is_float = layout.dtype.is_floating_point
        return plan_by_name(NameFacts(name, is_float, self._patterns))
