"""Builds the message of a route, and attributes its bytes to the model's arrays."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

from ..model.codec import read_sizes
from ..model.exact_arrays import encode_exact
from ..model.lazy import merge, select
from ..plan.causes import Cause
from ..plan.costs import ArrayCost, divide_group_sizes
from ..plan.rules import Mode, Reason
from ..types import Tensors
from ..wire.manifest import Manifest
from .delivery import Sender, select_infinite
from .delta import list_sizes
from .message import Broadcast
from .reference_model import split_link
from .routes import Route
from .store import ZEROS


@dataclass(frozen=True)
class ModelMessage:
    """A model, encoded for all clients with the same route.

    Attributes
    ----------
    data : bytes
        A packed `Broadcast`.
    uncompressed_arrays : Mapping
        Arrays that accompany ``data``: the complete model, those that differ from the
        client's own initial arrays, or those with infinite entries.
    costs : sequence of ArrayCost
        The bytes of each array.
    """

    data: bytes
    uncompressed_arrays: Tensors
    costs: Sequence[ArrayCost]


def build_message(sender: Sender, route: Route) -> ModelMessage:
    """Build the message of a route."""
    target = sender.target
    model = target.model
    reference = route.encoding.reference
    # A route needs no arrays of a reference that is not stored, but the target's.
    tensors = sender.store.read(reference) or target.tensors
    manifest = Manifest(model.records if len(model.records) > 1 else ())
    sent = Broadcast(reference.fingerprint, route.home_bytes, rest=route.encoding.rest)
    if route.start is None:
        sent = replace(sent, is_uncompressed=True, manifest=manifest)
        whole = merge(tensors, target.exact_tensors)
    else:
        path = sender.store.find_path(route.start, reference.id) or ()
        moved = {
            n: x for n, x in target.exact_tensors.items() if n not in route.unchanged
        }
        data, bits = encode_exact(moved, target.reads)
        has_layout = route.begins or route.continues
        manifest = replace(
            manifest,
            new=model.layout if has_layout else {},
            unchanged=route.unchanged,
            bits=bits,
            complex=model.list_complex() if has_layout else frozenset(),
            renamed=dict(route.own.known if route.own else ()),
            resized={name: t for name, t in target.resizable.items() if name in moved},
        )
        links = tuple(r.link for r in path if r.link)
        sent = replace(
            sent, links=links, exact=data, manifest=manifest, continues=route.continues
        )
        whole = select_infinite(tensors) if route.start == ZEROS else {}
        if route.own:
            whole = select(tensors, filter(route.own.missing.__contains__, tensors))
    return ModelMessage(sent.pack(), whole, _list_costs(sender, route, sent, whole))


def _list_costs(
    sender: Sender, route: Route, sent: Broadcast, whole: Tensors
) -> list[ArrayCost]:
    """Return each array's bytes and plan; links of an earlier layout are left out."""
    lossy = sender.target.lossy
    dense = sender.target.model.sizes
    groups = list_sizes(sent.rest, lossy)
    if sent.exact:
        names = [n for n in dense if n not in lossy and n not in route.unchanged]
        groups += read_sizes(sent.exact, names).items()
    for link in reversed(sent.links):
        manifest, data = split_link(link.data)
        if manifest is not None:
            break
        groups += list_sizes(data, lossy)
    sizes = divide_group_sizes(groups, dense)
    is_fallback = sender.cause and sender.cause.reason is Reason.FALLBACK
    costs = []
    for name, plan in (route.encoding.plans or sender.delivery.plans).items():
        size = sizes[name] + dense[name] * (name in whole)
        cost = ArrayCost(name, plan.mode, plan.reason, size, dense[name])
        if is_fallback or (plan.is_lossy and name in whole):
            why = sender.cause or Cause.WHOLE_MODEL
            cost = cost._replace(mode=Mode.EXACT).with_reason(why)
        elif plan.is_lossy and (route.start == ZEROS or name in route.encoding.new):
            cost = cost._replace(reason=route.reason)
        costs.append(cost)
    return costs
