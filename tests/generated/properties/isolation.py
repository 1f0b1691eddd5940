"""Isolation: whatever a client can decode approximates a model that it may see.

The client here is curious. It keeps every message, even across a restart, looks at the
result of each link, and subtracts links from the arrays that it is sent uncompressed.
The models that it may see come from the app alone.
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace

import numpy as np
import torch

from fl_lowrank.downlink.message import Broadcast
from fl_lowrank.downlink.reference_model import ZERO_MODEL, _apply_link
from fl_lowrank.model.exact_arrays import split_lossy_and_exact
from fl_lowrank.types import Tensors
from fl_lowrank.wire.payloads import layout_of
from tests.generated.app import App, ArraySpec
from tests.generated.behaviors import Model, to_real
from tests.generated.clients import to_model
from tests.generated.properties.compare import compute_rounding, require
from tests.generated.record import Arrival, Job, Record, read_index

#: An array gives a model away if its squared distance to that model is below this
#: fraction of its squared distance to all that the client may know.
_MARGIN = 0.5


def _to_tensor(x: np.ndarray) -> torch.Tensor:
    tensor = torch.tensor(x)
    return torch.view_as_real(tensor) if tensor.is_complex() else tensor


class _CuriousClient:
    def __init__(self, initial: Model) -> None:
        self.initial = initial
        self.references: dict[int, Tensors] = {}  # by fingerprint

    def decode(self, arrival: Arrival) -> Iterator[tuple[str, Tensors]]:
        """Yield each model that a message reveals, and the part that it comes from."""
        sent, chain = arrival.broadcast, arrival.chain
        floats = {n: x for n, x in arrival.whole.items() if x.dtype.kind in "fc"}
        whole = {name: _to_tensor(x) for name, x in floats.items()}
        lossy, _ = split_lossy_and_exact(layout_of(whole), arrival.exact)
        whole = {name: whole[name] for name in lossy}
        if sent.is_uncompressed:
            start = whole
        elif arrival.is_first:
            start = self._create_base(sent, arrival, is_zero=chain[0] == ZERO_MODEL)
        elif known := [i for i, base in enumerate(chain) if base in self.references]:
            sent, chain = replace(sent, links=sent.links[known[0] :]), chain[known[0] :]
            start = self.references[chain[0]]
        else:
            return  # `check_holders` allows this only with replays
        model = start
        for link, after in zip(sent.links, chain[1:], strict=True):
            model = self.references[after] = dict(_apply_link(model, link.data))
            yield "link", model
        if sent.links:
            yield "base", {n: x - (model[n] - start[n]) for n, x in whole.items()}
        model = self.references[sent.reference] = model | whole
        yield "reference", model
        if sent.rest:
            yield "unstored delta", _apply_link(model, sent.rest)

    def _create_base(
        self, sent: Broadcast, arrival: Arrival, *, is_zero: bool
    ) -> Tensors:
        """Return the client's initial arrays that a message names, and zeros."""
        layout = sent.manifest.new
        lossy, _ = split_lossy_and_exact(layout, arrival.exact)
        base = {n: torch.zeros(layout[n].shape, dtype=layout[n].dtype) for n in lossy}
        for name in base.keys() & sent.manifest.renamed.keys():
            if not is_zero and read_index(name) in self.initial:
                own = _to_tensor(self.initial[read_index(name)])
                base[name] = own.to(base[name].dtype).reshape(base[name].shape)
        return base


def _is_telling(spec: ArraySpec) -> bool:
    """Return whether an array has enough random entries to identify its model."""
    is_trained = spec.behavior == spec.other == "trained" and spec.start == "usual"
    is_sent = spec.role != "new"
    return spec.is_float and is_trained and is_sent and np.prod(spec.shape) >= 200


def _stack_arrays(models: Sequence[Model], index: int) -> np.ndarray:
    """Return the distinct values of one array as rows."""
    distinct = {m[index].tobytes(): m[index] for m in models if index in m}
    return np.stack([to_real(x).ravel() for x in distinct.values()])


def _measure_unexplained(x: np.ndarray, held: np.ndarray, allowed: np.ndarray) -> float:
    """Return the squared distance to the nearest way from a held to an allowed array.

    A coarse delta stops on that way, and may end near the model of a missed round.
    """
    distances = []
    for start in held:
        ways = allowed - start
        lengths = np.sum(ways**2, 1).clip(1e-300)
        progress = (ways @ (x - start) / lengths).clip(0.0, 1.0)
        distances.append(np.sum((x - start - progress[:, None] * ways) ** 2, 1).min())
    return min(distances)


def _check_model(
    app: App, found: Model, held: list[Model], jobs: Sequence[Job], part: str
) -> Iterator[str]:
    """Check a model that the client of the last job has decoded."""
    job = jobs[-1]
    own = [other.model for other in jobs if other in job.node.jobs]
    for index in found:
        if not _is_telling(app.arrays[index]):
            continue
        x = to_real(found[index]).ravel()
        allowed = _stack_arrays(own, index)
        everything = _stack_arrays([other.model for other in jobs], index)
        if len(everything) == len(allowed):
            continue
        nearest = np.sum((everything - x) ** 2, 1).min()
        nearest += x.size * compute_rounding(app.arrays[index], x) ** 2
        starts = _stack_arrays([{index: np.zeros_like(x)}, *held], index)
        unexplained = _measure_unexplained(x, starts, allowed)
        where = f"{job}, array {index}: {nearest:.3g} against {unexplained:.3g}"
        kind = f"a {part} reveals a model of others"
        require(nearest >= _MARGIN * unexplained, kind, where)
        if app.own_models in ("groups", "turns"):
            yield "other group"
        else:
            yield "missed round" if app.own_models == "none" else "other client"


def check_isolation(record: Record) -> Iterator[str]:
    app = record.app
    for node in record.nodes:
        held = [node.initial]
        curious = _CuriousClient(node.initial)
        for job in node.jobs:
            number = record.sent_jobs.index(job) + 1
            for arrival in job.arrivals:
                for part, tensors in curious.decode(arrival):
                    found = to_model(tensors)
                    # The rule for the base of initial arrays also holds with replays.
                    is_secret = part == "base" or not app.replays
                    if is_secret and job.node is node:
                        jobs = record.sent_jobs[:number]
                        yield from _check_model(app, found, held, jobs, part)
                    held.append(found)
