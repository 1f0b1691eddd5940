"""A fleet that logs its messages, for the tests of who owns a reference."""

from fl_lowrank.downlink.message import Broadcast
from fl_lowrank.downlink.reference_model import ZERO_MODEL


def shrink(arrays, client):
    return {"w": 0.99 * arrays["w"]}


def describe(sent: Broadcast) -> str:
    is_first = sent.is_uncompressed or any(x.before == ZERO_MODEL for x in sent.links)
    return "first" if is_first else "delta"
