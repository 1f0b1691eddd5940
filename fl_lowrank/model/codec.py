"""`ModelCodec`: a whole model's update as one byte string, and back.

An update is an ordered ``dict[str, Tensor]``. Rules map names of tensors to
compressors; the first match wins. Each message body costs about ten bytes, so small
tensors of one rule travel as one vector if its compressor treats all entries alike.
Under `flat`, `waterfill` and `budget` all tensors of a rule do.

`encoding` describes the bytes.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from fnmatch import fnmatchcase
from functools import lru_cache
from typing import TypeAlias

import torch
from torch import Tensor

from ..compressors import (
    COMPRESSORS,
    F16,
    Budget,
    BySize,
    Identity,
    Natural,
    Waterfill,
)
from ..default_device import cpu_by_default
from ..errors import SpecError
from ..mps import with_cpu_fallback
from ..parsing.rules import Rule, parse_rules
from ..plugins import register_parts
from ..rng import Rng
from ..types import Compressor, Exact, Guarantee, Importance, State, weakest
from ..wire.levels import CLASSED, TIED, limited
from ..wire.payloads import Layout, TensorLayout, layout_of, num_bytes
from .byte_budget import spend
from .encoding import (
    ALL_ZERO,
    Encoded,
    Group,
    Writer,
    joint_layout,
    of_one_scale,
    read_payloads,
    read_sizes,
    read_update,
    set_apart,
    zeros_among,
)
from .tied import tied_in

#: Patterns and compressors of rules; a bare compressor has no pattern.
Rules: TypeAlias = tuple[tuple[str, ...], tuple[Compressor, ...]]

#: Only tensors with at most this many entries are small, and may be merged.
SMALL = 1024
#: With a bare compressor, small tensors travel at 16 bits if they are together at most
#: this fraction of the model: their bytes hardly count, and errors in them would.
SMALL_FRACTION = 0.01

__all__ = [
    "SMALL",
    "Group",
    "Layout",
    "ModelCodec",
    "layout_of",
    "read_payloads",
    "read_sizes",
]


class ModelCodec:
    """Encodes whole updates by rules.

    Parameters
    ----------
    spec : str or Compressor
        A compressor, its text, or rules (``"*.bias: f16(); *: topk(k=9)"``). A bare
        compressor gets default rules. Integers and booleans travel exactly. Small
        tensors that are together at most 1% of the model travel at 16 bits, or exactly
        if the compressor is exact; `Budget` and `Waterfill` compress them like all
        others, since they spend bytes where they help. The compressor gets the rest,
        and the small tensors among them as one vector if it chooses the largest
        entries.
    reads : int
        Level of what the other end reads, see `wire.levels`.
    told : Waterfill, optional
        Takes the place of the `common` one, which would search for its step.
    share : float
        Beside ``told``: the size that messages keep near, over the requested one; 0 for
        any size.
    apart : sequence of str
        Beginnings of names, as ``control/``, whose tensors are not compressed together
        with others: their numbers may be of another scale. A `Budget` covers all.
    packed, classed : bool
        In place of ``reads``, as release 0.4 had it: what the other end does not read.

    Attributes
    ----------
    patterns : tuple of str
        Of the rules, in order; a bare compressor has none.
    compressors : sequence of Compressor
        Compressors of the rules, or the bare one.
    common : Waterfill, optional
        The one whose step all clients may share: that of the last rule. Those of other
        rules search for their step in every message.

    Raises
    ------
    SpecError
        If rules hold more than one `Budget`.

    Examples
    --------
    >>> import torch
    >>> from fl_lowrank import rng
    >>> codec = ModelCodec("*.bias: f16(); *: topk(k=1)")
    >>> update = {"a.weight": torch.tensor([[3.0, 1.0]]), "a.bias": torch.tensor([1.0])}
    >>> data, _ = codec.encode(update, {}, rng.stream(0))
    >>> codec.decode(data, layout_of(update))
    {'a.weight': tensor([[3., 0.]]), 'a.bias': tensor([1.])}
    """

    patterns: tuple[str, ...] = ()
    compressors: Sequence[Compressor] = ()
    common: Waterfill | None = None
    told: Waterfill | None = None
    share: float = 0.0
    apart: tuple[str, ...] = ()

    def __init__(
        self,
        spec: str | Compressor,
        *,
        reads: int = CLASSED,
        told: Waterfill | None = None,
        share: float = 0.0,
        apart: Sequence[str] = (),
        packed: bool = True,
        classed: bool = True,
    ) -> None:
        self.reads = reads if packed and classed else limited(reads, packed=packed)
        self.told, self.share, self.apart = told, share, tuple(apart)
        if isinstance(spec, Compressor):
            register_parts(spec, strict=False)
            self.compressors = [spec]
        else:
            self.patterns, compressors = _read(spec, tuple(COMPRESSORS.values()))
            self.compressors = list(compressors)
        for compressor in self.compressors:
            if isinstance(compressor, Waterfill):
                self.common = compressor

    def __str__(self) -> str:
        rules = self.rules
        return "; ".join(map(str, rules if isinstance(rules, list) else [rules]))

    @property
    def rules(self) -> list[Rule] | Compressor:
        """The rules, or the bare compressor."""
        if not self.patterns:
            return self.compressors[0]
        return list(map(Rule, self.patterns, self.compressors))

    @property
    def is_lossless(self) -> bool:
        """Whether all tensors travel without loss."""
        return all(isinstance(c, Identity) for c in self.compressors)

    def lossy_names(self, layout: Layout) -> list[str]:
        """Name the tensors that may lose something, in the order of the model."""
        groups = self.groups(layout)
        whole = {
            n for g in groups if isinstance(g.compressor, Identity) for n in g.names
        }
        return [name for name in layout if name not in whole]

    def groups(self, layout: Layout) -> tuple[Group, ...]:
        """Group the tensors that are encoded together, in wire order.

        Tensors under a `Budget` form one vector for each dtype.
        """
        return self._with_shared_step(self._groups_by_rule(layout))

    def _groups_by_rule(self, layout: Layout) -> Sequence[Group]:
        """Group the tensors by their rules, without the server's step."""
        rules = self.patterns, tuple(self.compressors)
        return _groups(rules, tuple(layout.items()), self.apart, self.common)

    def _with_shared_step(self, groups: Sequence[Group]) -> tuple[Group, ...]:
        """Apply the server's quantization step and size target to the common groups.

        A group's size target follows from the tensors that the group holds. The server
        counts the same tensors (`sizes_over_asked`), so tensors that are encoded in
        another way must have left the groups before.
        """
        told, common = self.told, self.common
        if told is None or common is None or not common.searches:
            return tuple(groups)
        with_step = list(groups)
        for i, group in enumerate(groups):
            if group.is_common:
                whole = num_bytes({"": group.layout})
                size = round(self.share * common.asked_bytes(whole))
                with_step[i] = replace(
                    group, compressor=replace(told, bytes=size or None)
                )
        return tuple(with_step)

    def guarantee(self, layout: Layout) -> Guarantee:
        """Give the weakest guarantee of all groups of tensors.

        It holds for the whole update, as squared errors and variances add up. For a mix
        of unbiased and contractive parts nothing is guaranteed, unless the error of the
        contractive ones is negligible, as with 16-bit floats.
        """
        groups = self.groups(layout)
        guarantees = [g.compressor.guarantee(g.layout.shape) for g in groups]
        return weakest(guarantees)

    def init(self, layout: Layout) -> State:
        """Give the state of all compressors before the first update."""
        return {
            f"{group.names[0]}/{key}": value
            for group in self.groups(layout)
            for key, value in group.compressor.init(group.layout.shape).items()
        }

    def importance(self, layout: Layout) -> dict[str, Importance]:
        """Name tensors that need importance weights, and where the state holds them.

        Raises
        ------
        SettingError
            If a compressor that needs weights is inside one that changes the entries.
        """
        return {
            group.names[0]: needed.inside(f"{group.names[0]}/")
            for group in self.groups(layout)
            if (needed := group.importance) is not None
        }

    @cpu_by_default()
    @with_cpu_fallback
    def encode(
        self,
        update: Mapping[str, Tensor],
        state: State,
        rng: Rng,
        lossless: Collection[str] = (),
        relative: Collection[str] = (),
    ) -> Encoded:
        """Compress an update to one byte string.

        Tensors of zeros, as those of frozen layers, cost next to nothing.

        Parameters
        ----------
        update : Mapping[str, Tensor]
            In the order of the model.
        state : State
            From the last call, or ``{}``.
        rng : Rng
            Each tensor draws from a child stream of its own.
        lossless : collection of str
            Tensors to send without loss, whatever the rules say. With a `Budget` only
            as many as fit into half of it, smallest first.
        relative : collection of str
            Tensors of which each entry is rounded by its own size, in the same way.

        Returns
        -------
        Encoded
            A pair of bytes and State, which also says what was lost.

        Raises
        ------
        InputError
            If a tensor cannot be compressed; the message names it.
        SpecError
            If no rule fits a name.
        """
        special: dict[str, Compressor] = dict.fromkeys(zeros_among(update), ALL_ZERO)
        rules, tied = self.patterns, dict[str, str]()
        if self.reads >= TIED:  # if one rule compresses both
            tied = {
                name: first
                for name, first in tied_in(update, special).items()
                if not rules or _first_match(name, rules) == _first_match(first, rules)
            }
        lossless = {tied.get(name, name) for name in lossless}
        layout = layout_of({n: x for n, x in update.items() if n not in tied})
        special = dict.fromkeys(layout.keys() & relative, Natural()) | special
        if lossless:
            exact = dict.fromkeys(self._affordable(lossless, layout), Identity())
            special = exact | special
        groups = self._groups_by_rule(layout)
        if special:
            groups = set_apart(groups, special, layout)
        groups = self._with_shared_step(groups)
        if self.common is not None and self.common.nmse is not None:
            groups = [*of_one_scale(groups, update)]
        writer = Writer(update, state, rng, self.reads, tied)
        for group in groups:
            if isinstance(group.compressor, Budget):
                return spend(group.compressor, groups, writer)
        return writer.write(groups)

    def _affordable(self, names: Collection[str], layout: Layout) -> list[str]:
        """Choose the lossless tensors that fit into half a budget, smallest first."""
        budgets = [c.bytes for c in self.compressors if isinstance(c, Budget)]
        free_bytes = min(budgets, default=math.inf) / 2
        chosen = []
        # Names may be a set, whose order differs between processes.
        in_order = (name for name in layout if name in names)
        for name in sorted(in_order, key=lambda n: layout[n].numel):
            free_bytes -= num_bytes({name: layout[name]})
            if free_bytes < 0:
                break
            chosen.append(name)
        return chosen

    #: Rebuilds an update from its bytes; needs no settings of the sender.
    decode = staticmethod(read_update)

    # What follows is there for programs that were written for earlier releases.

    @property
    def step(self) -> float:
        """Step that takes the place of a search for one; 0 for none."""
        return 0.0 if self.told is None else self.told.step or 0.0

    @step.setter
    def step(self, value: float) -> None:
        """Set the step, in the units of the update."""
        self.told = Waterfill(step=value) if value else None

    @property
    def searches(self) -> bool:
        """Whether the `common` one must search for its step in every message."""
        common = self.common
        return self.told is None and common is not None and common.searches

    def is_common(self, name: str) -> bool:
        """Whether a tensor is compressed by the `common` one."""
        if not self.patterns:
            return self.common is not None
        return self.compressors[_first_match(name, self.patterns)] == self.common

    def foresee(self, layout: Layout, others: int) -> None:
        """Do nothing: one release logged here that memory would be short."""

    def fitted(
        self,
        update: Mapping[str, Tensor],
        state: State,
        rng: Rng,
        lossless: Collection[str] = (),
    ) -> tuple[Sequence[Group], bytes, State]:
        """Like `encode`, but also give the groups of tensors and their compressors.

        `Encoded.parts` says the same.
        """
        encoded = self.encode(update, state, rng, lossless)
        return [group for group, _ in encoded.parts], *encoded


# Cached, since all messages of a training name the same few rules.
@lru_cache(maxsize=64)
def _read(text: str, classes: tuple[type[Compressor], ...]) -> Rules:
    """Read rules, and check them.

    ``classes`` is only a key of the cache: a name may stand for another class later.
    """
    del classes
    rules = parse_rules(text)
    if isinstance(rules, Compressor):
        return (), (rules,)
    if sum(isinstance(rule.compressor, Budget) for rule in rules) > 1:
        msg = (
            f"rules: expected at most one {Budget.name}, found "
            f"{'; '.join(map(str, rules))}; it spends bytes where they help most, "
            "let one rule cover all that shares them"
        )
        raise SpecError(msg)
    return tuple(rule.pattern for rule in rules), tuple(r.compressor for r in rules)


# Cached, since all updates of a training have the same tensors.
@lru_cache(maxsize=16)
def _groups(
    rules: Rules,
    tensors: tuple[tuple[str, TensorLayout], ...],
    prefixes: tuple[str, ...],
    common: Compressor | None,
) -> tuple[Group, ...]:
    """See `ModelCodec.groups`."""
    layout = dict(tensors)
    bare = not rules[0]
    merged: dict[tuple[int, Compressor, torch.dtype, str], list[str]] = {}
    assigned: list[tuple[list[str], Compressor]] = []
    for name, (rule, compressor) in _assigned(rules, layout).items():
        tensor = layout[name]
        if isinstance(compressor, BySize):
            chosen = compressor.choose(tensor.shape)
            if not isinstance(chosen, Budget):  # there it is for one tensor
                compressor = chosen
        alike = compressor.joins_small if bare else compressor.elementwise
        names = [name]
        if compressor.joins or (alike and tensor.numel <= SMALL):
            beside = () if isinstance(compressor, Budget) else prefixes
            record = next((p for p in beside if name.startswith(p)), "")
            names = merged.setdefault((rule, compressor, tensor.dtype, record), names)
            if names != [name]:
                names.append(name)
                continue
        assigned.append((names, compressor))
    return tuple(
        Group(
            tuple(names), compressor, joint_layout(names, layout), compressor == common
        )
        for names, compressor in assigned
    )


def _assigned(rules: Rules, layout: Layout) -> dict[str, tuple[int, Compressor]]:
    """Give each tensor its compressor, with the number of the rule that says so."""
    patterns, used = rules
    if not patterns:
        (bare,) = used
        exact = all(isinstance(bare.guarantee(t.shape), Exact) for t in layout.values())
        small = set() if isinstance(bare, Budget | Waterfill) else _small_names(layout)
        used = bare, Identity() if exact else F16(), Identity()
        numbers = {
            name: int(name in small) if t.dtype.is_floating_point else 2
            for name, t in layout.items()
        }
    else:
        numbers = {name: _first_match(name, patterns) for name in layout}
    return {name: (number, used[number]) for name, number in numbers.items()}


def _first_match(name: str, patterns: Sequence[str]) -> int:
    for i, pattern in enumerate(patterns):
        if fnmatchcase(name, pattern):
            return i
    msg = f"rules: none fits {name!r}; end them with '*: ...'"
    raise SpecError(msg)


def _small_names(layout: Layout) -> set[str]:
    """Name the smallest tensors that are together a small fraction of the model."""
    budget = math.floor(SMALL_FRACTION * sum(t.numel for t in layout.values()))
    chosen = set()
    for name in sorted(layout, key=lambda n: layout[n].numel):
        budget -= layout[name].numel
        if budget < 0 or layout[name].numel > SMALL:
            break
        chosen.add(name)
    return chosen
