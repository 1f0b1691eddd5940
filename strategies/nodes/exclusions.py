"""The nodes that are sent no models, and what follows from that for every loop.

A node is excluded if its byte limits are too low, its node config is invalid, or it has
another protocol version. It stays registered, since an unregistered node may be sent
plain models. All front ends ask `Exclusions` which nodes are usable, whether a sample
may be sent, and whether a reply counts as a failure.
"""

import json
import math
import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from logging import WARNING
from typing import NamedTuple

from flwr.app import Message

from fl_lowrank.errors import ProtocolError
from fl_lowrank.flower.internals import log
from fl_lowrank.flower.node_wait import find_node_wait, trial_nodes
from fl_lowrank.limits import Excess, read_excess

from ..incoming.withheld import is_withheld_id
from ..inner.noise import count_noise_clients
from ..ledger import Purpose, Usage
from .node_record import NodeRecord, NodeState

#: An app that lists the nodes more often for one sample is waiting for more of them.
_LISTINGS_PER_SAMPLE = 3

_NONE_USABLE = "{}: no node can take part: {}"
_WAITING = "%s: all connected nodes are excluded; waiting for one of the others"
_NONE_RETURNED = (
    "{}: waited {:.0f} s for a node that is not excluded; reconnect one, or raise "
    "node_timeout. Of the others, {}"
)
_TOO_FEW_FOR_NOISE = (
    "{}: the noise is calibrated to {} clients, but only {} of the sample can train, "
    "which would weaken the privacy or cancel every round. Sample more clients, or "
    "lower num_sampled_clients. {}"
)


class Exclusion(NamedTuple):
    """Why a client is sent no models.

    Attributes
    ----------
    limits, advised : tuple of int
        If byte limits are the cause: the client's upload and download limit, and those
        that it needs. An advised limit of 0 needs no change.
    """

    reason: str
    limits: tuple[int, int] = (0, 0)
    advised: tuple[int, int] = (0, 0)


class Exclusions:
    """The excluded nodes of a run.

    An exclusion for byte limits belongs to the client key. It outlasts restarts of both
    ends until the limits change, since each new attempt costs a whole model. Any other
    exclusion ends when its node restarts.

    Attributes
    ----------
    usage : Usage
        Shows the exclusions to the user.
    node_timeout : float
        The longest wait for a usable node.
    reveals : bool
        Whether an app that keeps listing sees the excluded nodes; see `list_usable`.
    """

    def __init__(self, who: str, records: Mapping[int, NodeRecord]) -> None:
        self.usage = Usage()
        self.node_timeout = math.inf
        self.reveals = True
        self._who = who
        self._records = records
        self._by_node: dict[int, Exclusion] = {}
        self._by_client: dict[str, Exclusion] = {}
        self._untold = set[int]()
        self._num_listings = 0  # that have hidden a node, since the last sample
        self._waiting_since: float | None = None
        self._has_sampled = False

    def __contains__(self, node: int) -> bool:
        """Return whether a node is excluded."""
        return node in self._by_node

    def __bool__(self) -> bool:
        """Return whether any node is excluded."""
        return bool(self._by_node)

    def explain(self, node: int) -> str | None:
        """Return why a node is excluded; None if it is not."""
        return self._by_node[node].reason if node in self else None

    # Changes

    def add(self, node: int, client: str, exclusion: Exclusion) -> None:
        """Exclude a node, and log why."""
        if node in self:
            return
        log(WARNING, "%s: %s", self._who, exclusion.reason)
        self._by_node[node] = exclusion
        self.usage.record_exclusion(client, exclusion.reason, *exclusion.advised)
        if any(exclusion.advised):
            self._untold.add(node)
        if any(exclusion.limits):
            self._by_client[client] = exclusion

    def record_registration(self, node: int, client: str, *limits: int) -> None:
        """Keep a client excluded, unless it has registered with other byte limits."""
        self.record_restart(node)
        self.usage.end_exclusion(client)
        earlier = self._by_client.pop(client, None)
        if earlier is not None and earlier.limits == limits:
            self.add(node, client, earlier)

    def record_restart(self, node: int) -> bool:
        """Return whether a node was excluded; its next registration decides again."""
        self._untold.discard(node)
        return self._by_node.pop(node, None) is not None

    def take_notices(self) -> dict[int, Exclusion]:
        """Return the exclusions that their devices have not been told yet."""
        untold, self._untold = sorted(self._untold), set()
        return {node: self._by_node[node] for node in untold}

    def state_json(self, settings: str) -> str:
        """Return the exclusions for a checkpoint, with the settings that cause them."""
        return json.dumps({settings: self._by_client})

    def load_state_json(self, plain: str, settings: str) -> None:
        """Restore the output of `state_json`, unless the settings have changed."""
        self._by_client = {
            client: Exclusion(reason, tuple(limits), tuple(advised))
            for client, (reason, limits, advised) in json.loads(plain)
            .get(settings, {})
            .items()
        }

    # Which nodes are usable

    def select_usable(self, nodes: Collection[int]) -> list[int]:
        """Return those of the connected nodes that are not excluded."""
        usable = [node for node in nodes if node not in self]
        if usable or not nodes:
            self._waiting_since = None
        return usable

    def has_enough(self, nodes: Sequence[int], minimum: int) -> bool:
        """Return whether a strategy with a minimum may sample the connected nodes.

        Excluded nodes count toward the minimum, so that the others can train.

        Raises
        ------
        ProtocolError
            If the minimum has connected, but no usable node is known or returns.
        """
        self._num_listings = 0
        is_any_usable = bool(self.select_usable(nodes))
        if len(nodes) < minimum:
            return False
        if is_any_usable or not nodes:
            return True
        self._check_any_usable(nodes)
        self._check_wait(nodes)
        return False

    def list_usable(self, list_nodes: Callable[[], Sequence[int]]) -> list[int]:
        """Return those of the connected nodes that an app should sample from.

        An app with a wait of its own does not tell its minimum. If it keeps listing, it
        sees the excluded nodes too from then on, and its messages to them are not sent.
        """
        if (trial := trial_nodes.get()) is not None:
            return list(trial)
        nodes = list_nodes()
        usable = self.select_usable(nodes)
        if len(usable) == len(nodes):
            return usable
        if (wait := find_node_wait()) is not None:
            num_filtered = len(nodes) - wait.count_visible(nodes)
            if self.has_enough(nodes, wait.minimum + num_filtered):
                wait.settle_for(wait.count_visible(usable))
            return usable
        self._num_listings += 1
        if not self.reveals or self._num_listings <= _LISTINGS_PER_SAMPLE:
            return usable
        if not usable and self._knows_usable_node():
            self._check_wait(nodes)
            return usable
        return list(nodes)

    def _knows_usable_node(self) -> bool:
        """Return whether a node can take part or is registering, even if it is away."""
        records = list(self._records.items())
        return any(n not in self and x.state is not NodeState.NEW for n, x in records)

    def _check_any_usable(self, excluded: Sequence[int]) -> None:
        if not self._knows_usable_node():
            reason = self.explain(excluded[0])
            raise ProtocolError(_NONE_USABLE.format(self._who, reason))

    def _check_wait(self, excluded: Sequence[int]) -> None:
        if self._waiting_since is None:
            self._waiting_since = time.monotonic()
            log(WARNING, _WAITING, self._who)
        if time.monotonic() - self._waiting_since > self.node_timeout:
            details = self.node_timeout, self.explain(excluded[0])
            raise ProtocolError(_NONE_RETURNED.format(self._who, *details))

    # Whether a sample may be sent

    def check_sample(
        self,
        sample: Collection[int],
        connected: Iterable[int],
        purpose: Purpose,
        strategies: Iterable[object],
        *,
        rescales: bool,
    ) -> None:
        """Raise `ProtocolError` if the exclusions leave too little of a sample.

        Parameters
        ----------
        sample, connected
            The nodes that the app is about to send a model, and all connected ones.
        purpose : str
            Whether the sample is to train or to evaluate.
        strategies : iterable
            The strategies that may aggregate the replies, and add noise to the result.
        rescales : bool
            Whether they will aggregate under `calibrate_dp_noise`.
        """
        if self._num_listings <= _LISTINGS_PER_SAMPLE:
            self._num_listings = 0
        self._has_sampled |= bool(sample)
        if (cause := self.explain_absence()) is None:
            return
        connected = [*connected, *sample]
        if self._has_sampled and connected and all(n in self for n in connected):
            self._check_any_usable(connected)
        if purpose != "train" or not sample:
            return
        needed = (count_noise_clients(x, rescales=rescales) for x in strategies)
        noise_clients = max(needed, default=0)
        count = sum(node not in self for node in sample)
        if noise_clients and count < max(noise_clients, len(sample)):
            details = noise_clients, count, cause
            raise ProtocolError(_TOO_FEW_FOR_NOISE.format(self._who, *details))

    def explain_absence(self) -> str | None:
        """Return why samples may be smaller than with plain Flower, if they may."""
        if self._by_node:
            return next(iter(self._by_node.values())).reason
        for node, record in list(self._records.items()):
            if record.key is None and record.capabilities.has_limits:
                return f"Node {node} has changed its limits, and is registering again"
        return None

    # Whether a reply counts as a failure

    @staticmethod
    def is_failure(reply: Message) -> bool:
        """Return whether an unusable reply counts toward a fallback or the run's end.

        A message that was not sent has not failed, and a refusal for a limit is
        progress: its client is excluded, registers again, or waits for the next round.
        Only a limit that is not registered may change again and again.
        """
        if is_withheld_id(reply.metadata.reply_to_message_id):
            return False
        excess = read_excess(reply.error.reason or "") if reply.has_error() else None
        return excess is None or excess[0] is Excess.UNKNOWN
