"""Wait for the clients to connect and to report their data partitions."""

import time
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from logging import INFO, WARNING

from flwr.app import ConfigRecord, Context, Message, MessageType, RecordDict
from flwr.serverapp import Grid

from fl_lowrank.flower.internals import MAX_TTL, log
from fl_lowrank.strategies.incoming.matching import is_unanswered, match_by_request_id
from fl_lowrank.strategies.nodes.simulated import (
    NUM_REPRESENTATIVES,
    nodes_by_partition,
    select_representatives,
)
from fl_lowrank.strategies.nodes.waiting import send_and_receive

from ..errors import SimulationError

_POLL_SECONDS = 1.0
_KEYS = ("partition-id", "num-partitions")
_ADVICE = "--node-config 'partition-id=0 num-partitions=2'"
_MOST_NAMED = 10


@dataclass(frozen=True)
class PartitionInfo:
    """A client's partition ID, and the number of partitions."""

    partition: int
    num_partitions: int

    @classmethod
    def of(cls, context: Context) -> PartitionInfo:
        """Read the partition from a client's node config, or raise an error."""
        if place := cls.read(context.node_config):
            return place
        raise SimulationError(
            "expected partition-id and num-partitions in the node config, found "
            f"{dict(context.node_config)}: start the SuperNode with {_ADVICE}."
        )

    @classmethod
    def read(cls, config: Mapping[str, object]) -> PartitionInfo | None:
        """Read the partition from a node config or reply; None if it is invalid."""
        match [config.get(key) for key in _KEYS]:
            case [int(partition), int(count)] if 0 <= partition < count:
                return cls(partition, count)
        return None


def report_partition(msg: Message, context: Context) -> Message:
    """Answer the query of `wait_for_clients` with the client's partition."""
    place = PartitionInfo.of(context)
    record = ConfigRecord()
    record[_KEYS[0]], record[_KEYS[1]] = place.partition, place.num_partitions
    return Message(RecordDict({"place": record}), reply_to=msg)


def wait_for_clients(grid: Grid, timeout: float, *, for_all: bool = True) -> int:
    """Wait until each partition has a client, and return the number of partitions.

    After the timeout, the run starts with the clients that are connected. If `for_all`
    is False, one client is enough, as when resuming from a checkpoint. If all nodes
    reply with errors, the number of nodes is returned. Of a simulation only a few nodes
    are asked, because a simulation has a node for each partition.
    """
    deadline = time.monotonic() + timeout
    places: dict[int, PartitionInfo | None] = {}
    last_logged = ""
    while True:
        connected = set(grid.get_node_ids())
        left = deadline - time.monotonic()
        simulated = nodes_by_partition(grid, NUM_REPRESENTATIVES)
        connected = set(select_representatives(simulated)) or connected
        if new := connected - places.keys():
            places |= _query_partitions(grid, new, max(left, _POLL_SECONDS))
        there = [place for node in connected if (place := places.get(node))]
        num_partitions = _agreed_num_partitions(there)
        missing = set(range(num_partitions)) - {place.partition for place in there}
        # Flower may have created more nodes while the query was waiting.
        num_simulated = len(nodes_by_partition(grid, NUM_REPRESENTATIVES))
        if there and (not missing or num_simulated == num_partitions or not for_all):
            return num_partitions
        if connected and not there and connected <= places.keys():
            # The first round reports their errors.
            return num_simulated or len(connected)
        if left <= 0:
            break
        text = (
            f"missing {_format_partitions(missing)}" if there else "none connected yet"
        )
        if text != last_logged:
            log(INFO, "Waiting up to %.0f s for clients: %s", left, text)
            last_logged = text
        time.sleep(_POLL_SECONDS)
    if not there:
        raise SimulationError(
            f"no client connected within {timeout:.0f} s: start SuperNodes with "
            f"{_ADVICE}, each with its own partition-id, or increase timeout in the "
            "run config."
        )
    log(WARNING, "Starting without the clients of %s", _format_partitions(missing))
    return num_partitions


def _query_partitions(
    grid: Grid, nodes: Iterable[int], timeout: float
) -> dict[int, PartitionInfo | None]:
    """Query the nodes' partitions: None for an error, no entry for a silent node."""
    requests = [
        Message(RecordDict(), node, MessageType.QUERY, ttl=min(timeout, MAX_TTL))
        for node in nodes
    ]
    replies = send_and_receive(grid, requests, timeout=timeout)
    asked = {m.metadata.message_id: m.metadata.dst_node_id for m in requests}
    valid, errors = match_by_request_id("Waiting for clients", asked, replies)
    places: dict[int, PartitionInfo | None] = {}
    for request, reply in valid.items():
        answer = reply.content.config_records.get("place", ConfigRecord())
        places[asked[request]] = PartitionInfo.read(answer)
    for request, reply in errors.items():
        if not is_unanswered(reply):
            text = "Node %s has no data: %s"
            log(WARNING, text, asked[request], reply.error.reason)
            places[asked[request]] = None
    return places


def _agreed_num_partitions(places: Iterable[PartitionInfo]) -> int:
    """Return the number of partitions that all clients report; 0 without clients."""
    by_number = {place.num_partitions: place.partition for place in places}
    if len(by_number) > 1:
        found = ", ".join(f"{n} (partition {i})" for n, i in sorted(by_number.items()))
        raise SimulationError(
            f"clients must agree on the number of partitions, found {found}: start all "
            "SuperNodes with the same num-partitions."
        )
    return max(by_number, default=0)


def _format_partitions(numbers: Iterable[int]) -> str:
    named = sorted(numbers)
    more = f" and {len(named) - _MOST_NAMED} more" if len(named) > _MOST_NAMED else ""
    return f"partition {', '.join(map(str, named[:_MOST_NAMED]))}{more}"
