"""Reproducible client sampling, based on the stable client keys of `registry`."""

import random
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from logging import WARNING

from flwr.app import Message, MessageType
from flwr.serverapp import Grid

from fl_lowrank.errors import ProtocolError
from fl_lowrank.flower.internals import log
from fl_lowrank.rng import Rng

from .. import overrides
from .forwarding import ForwardingGrid
from .registration import Registrar

_STILL_WAITING = (
    "%s. The run keeps waiting, as with plain Flower; to end it instead, pass another "
    "node_timeout than the default"
)


@contextmanager
def seed_global_random(draws: Rng | None) -> Iterator[None]:
    """Temporarily seed the global ``random``, which strategies use for sampling."""
    if draws is None:
        yield
        return
    before = random.getstate()
    random.seed(draws.key)
    try:
        yield
    finally:
        random.setstate(before)


class OrderedGrid(ForwardingGrid):
    """The grid that an inner strategy sees: registered nodes in a stable order.

    Flower samples node IDs with the global ``random``, and waits indefinitely for
    enough nodes. With this grid the same seed samples the same clients, and a long
    wait gives an error or a warning.

    Parameters
    ----------
    grid : Grid
        Connection to the nodes.
    registrar : Registrar
        Registers the nodes.
    run_id : bytes
        ID of the run.
    wait : float
        Seconds to wait for nodes.
    round_timeout : float, optional
        The app's timeout, which also applies to a registration.
    keeps_waiting : callable
        Returns whether to warn and wait again after ``wait``, instead of raising.

    Attributes
    ----------
    nodes : list of int
        The nodes of the last listing.
    """

    def __init__(
        self,
        grid: Grid,
        registrar: Registrar,
        run_id: bytes,
        wait: float,
        round_timeout: float | None = None,
        keeps_waiting: Callable[[], bool] = lambda: False,
    ) -> None:
        super().__init__(grid)
        self._registrar = registrar
        self._run_id = run_id
        self._wait, self._round_timeout = wait, round_timeout
        self._keeps_waiting = keeps_waiting
        self._message_type = MessageType.TRAIN
        self._deadline = time.monotonic() + wait
        #: Set if no node has registered. All connected nodes are then listed.
        self._registration_error: ProtocolError | None = None
        self.nodes: list[int] = []

    def get_node_ids(self) -> Iterable[int]:
        """Return the registered nodes that are not excluded, ordered by client key."""
        return self._registrar.registry.exclusions.list_usable(self._list_nodes)

    def _list_nodes(self) -> list[int]:
        nodes = None
        if self._registration_error is None:
            # A quarter of the wait, so that one hanging node does not use it up.
            seconds = max(self._deadline - time.monotonic(), 0.0)
            wait = min(self._wait / 4, seconds)
            # A simulation starts Ray in another thread meanwhile, which draws its ports
            # from the global generator. That must not change the sample.
            random_state = random.getstate()
            try:
                nodes = self._registrar.refresh(
                    self._grid,
                    self._run_id,
                    wait,
                    self._message_type,
                    round_timeout=self._round_timeout,
                )
            except ProtocolError as error:
                self._registration_error = error
            if overrides.active.seeds_sampling:
                random.setstate(random_state)
        if nodes is None:
            nodes = sorted(self._grid.get_node_ids())
        if time.monotonic() >= self._deadline:
            msg = self._describe_wait(len(nodes))
            if not self._keeps_waiting():
                raise ProtocolError(msg)
            log(WARNING, _STILL_WAITING, msg)
            self._deadline = time.monotonic() + self._wait
        self.nodes = list(nodes)
        return self.nodes

    def _describe_wait(self, num_nodes: int) -> str:
        """Return how long the server has waited for nodes, and what to do."""
        silent = self._registrar.describe_silent_nodes(self._grid.get_node_ids())
        if silent:
            return (
                f"Compressed: waited {self._wait:.0f} s for enough clients, "
                f"{num_nodes} have answered. {silent}"
            )
        return (
            f"Compressed: waited {self._wait:.0f} s for enough nodes to connect, "
            f"found {num_nodes}; start more nodes or lower min_available_nodes"
        )

    def configure_messages(
        self, configure: Callable[[Grid], Iterable[Message]], draws: Rng | None
    ) -> list[Message]:
        """Return the messages that a strategy configures for the registered clients.

        A strategy may use a custom message type, such as ``train.fit``, and its
        ClientApp may handle no other type. The type is known only from the messages. In
        that case clients register with this type, and ``configure`` is called again.

        Parameters
        ----------
        configure : callable
            Takes this grid and returns the messages.
        draws : Rng, optional
            Random stream of the round; seeds the global ``random`` during the call.

        Raises
        ------
        ProtocolError
            If nodes are connected, but none registers.
        """
        with seed_global_random(draws):
            messages = list(configure(self))
            types = {message.metadata.message_type for message in messages}
            if self._registration_error is not None and types - {self._message_type}:
                self._message_type, self._registration_error = min(types), None
                messages = list(configure(self))
        if self._registration_error is not None:
            raise self._registration_error
        if not self.nodes:
            self._register_recipients(messages)
        return messages

    def _register_recipients(self, messages: list[Message]) -> None:
        """Register the nodes of a strategy that knows them without listing them."""
        registry = self._registrar.registry
        if not all(registry.is_registered(m.metadata.dst_node_id) for m in messages):
            self._registrar.refresh(
                self._grid,
                self._run_id,
                self._wait / 4,
                messages[0].metadata.message_type,
                round_timeout=self._round_timeout,
            )
