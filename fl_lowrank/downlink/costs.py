"""Attributes the bytes of a broadcast to the model's arrays, for the ledger."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping

from ..flower.arrays import Model
from ..model.codec import Layout, read_sizes
from ..plan.causes import Cause
from ..plan.costs import ArrayCost, divide_group_sizes
from ..plan.rules import ArrayPlan, Mode, Reason
from ..types import Tensors
from ..wire.protocol_versions import NEWEST
from .delta import list_sizes
from .initial import fingerprint_content
from .message import Broadcast
from .reference_model import ZERO_MODEL, split_link


def list_costs(
    sent: Broadcast,
    whole: Tensors,
    model: Model,
    lossy: Layout,
    plans: Mapping[str, ArrayPlan],
    first_reason: Reason,
) -> list[ArrayCost]:
    """Return each array's bytes and plan; links of an earlier layout are left out.

    Parameters
    ----------
    sent, whole
        The message, and the arrays that accompany it uncompressed.
    model, lossy, plans
        The model, the layout of its deltas, and the plans of its arrays.
    first_reason : Reason
        Why the chain begins with arrays that are coded on their own.
    """
    dense, omitted = model.sizes, sent.manifest.unchanged.union(lossy)
    deltas = list_sizes(sent.rest, lossy)
    if sent.exact:
        deltas += read_sizes(sent.exact, [n for n in dense if n not in omitted]).items()
    alone = Counter[str]()
    why = Reason.NO_REFERENCE if sent.is_approximate else first_reason
    for link in reversed(sent.links):
        manifest, data = split_link(link.data)
        if manifest is None and link.before != ZERO_MODEL:
            deltas += list_sizes(data, lossy)
            continue
        coded = lossy
        if manifest is not None:
            why = Reason.NEW_LAYOUT
            coded = {n: t for n, t in lossy.items() if n not in manifest.renamed}
        alone = divide_group_sizes(list_sizes(data, coded), dense)
        break
    sizes, costs = divide_group_sizes(deltas, dense), []
    # Flower sends equal arrays once, such as the zeros that stand for lossless ones.
    distinct = {fingerprint_content(whole[n], NEWEST): n for n in reversed([*whole])}
    counted = set(distinct.values())
    for name, plan in plans.items():
        size = sizes[name] + alone[name] + dense[name] * (name in counted)
        cost = ArrayCost(name, plan.mode, plan.reason, size, dense[name])
        if plan.is_lossy and name in whole:
            cost = cost._replace(mode=Mode.EXACT).with_reason(Cause.WHOLE_MODEL)
        elif plan.is_lossy and alone[name]:
            if sizes[name]:  # a client that held the array would need these deltas too
                costs.append(cost._replace(size_bytes=sizes[name], dense_bytes=0))
            cost = cost._replace(reason=why, size_bytes=alone[name])
        costs.append(cost)
    return costs
