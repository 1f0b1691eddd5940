"""Applies a run's `Exclusions` to the client manager and the proxies of Flower."""

import time
from collections.abc import Iterable
from types import SimpleNamespace
from typing import Any

from fl_lowrank.wire.requests import REQUEST_KEY

from ..ledger import Purpose
from ..nodes.notices import NOTICE_SECONDS, pack_notice
from .register import ask_for_properties
from .transport import Transport, node_id_of

_POLL_SECONDS = 1.0


def _list_nodes(manager: Any) -> list[int]:
    return [node_id_of(proxy) for proxy in list(manager.all().values())]


def count_usable(manager: Any, transport: Transport, method: Any) -> int:
    """Replace ``num_available``, to which a strategy applies its fraction."""
    exclusions = transport.calls.run.state.registry.exclusions
    if not exclusions or transport.is_replaced:
        return int(method())
    return len(exclusions.list_usable(lambda: _list_nodes(manager)))


def sample_usable(
    manager: Any,
    transport: Transport,
    method: Any,
    num_clients: int,
    min_num_clients: int | None = None,
    criterion: Any = None,
) -> Any:
    """Replace ``sample``; excluded clients count only toward the minimum."""
    exclusions = transport.calls.run.state.registry.exclusions
    if not exclusions or transport.is_replaced:
        return method(num_clients, min_num_clients, criterion)
    minimum = num_clients if min_num_clients is None else min_num_clients
    while not exclusions.has_enough(_list_nodes(manager), minimum):
        time.sleep(_POLL_SECONDS)
    usable = {
        node_id_of(proxy)
        for proxy in list(manager.all().values())
        if node_id_of(proxy) not in exclusions
        and (criterion is None or criterion.select(proxy))
    }
    is_usable = SimpleNamespace(select=lambda proxy: node_id_of(proxy) in usable)
    return method(min(num_clients, len(usable)), minimum, is_usable)


def drop_excluded(
    transport: Transport,
    instructions: Iterable[Any],
    purpose: Purpose,
    strategy: object,
) -> list[Any]:
    """Check a strategy's sample, and remove its instructions to excluded clients."""
    exclusions = transport.calls.run.state.registry.exclusions
    pairs = [(node_id_of(pair[0]), pair) for pair in instructions]
    sample, connected = [node for node, _ in pairs], list(transport.proxies)
    exclusions.check_sample(sample, connected, purpose, [strategy], rescales=True)
    return [pair for node, pair in pairs if node not in exclusions]


def send_notices(transport: Transport) -> None:
    """Tell newly excluded clients why."""
    state = transport.calls.run.state
    notices = state.registry.exclusions.take_notices()
    proxies = {n: proxy for n in notices if (proxy := transport.proxies.get(n))}
    configs = {
        node: {REQUEST_KEY: pack_notice(notices[node], state.feedback_state.run_id)}
        for node in proxies
    }
    ask_for_properties(proxies, configs, NOTICE_SECONDS)
