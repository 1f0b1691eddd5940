"""The base class of the decentralized strategies."""

import math
from abc import abstractmethod
from collections.abc import Iterable, Mapping, Sequence
from logging import INFO, WARNING
from pathlib import Path
from typing import Any

import torch
from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord
from flwr.serverapp import Grid
from flwr.serverapp.strategy import Result
from torch import Tensor

from fl_lowrank.errors import (
    CompressionError,
    ProtocolError,
    SettingError,
    require_kind,
)
from fl_lowrank.flower.conversions import (
    check_initial,
    record_to_tensors,
    tensors_to_record,
)
from fl_lowrank.flower.internals import log
from fl_lowrank.model.codec import layout_of
from fl_lowrank.parsing import values
from fl_lowrank.parsing.names import split_names
from fl_lowrank.parsing.patterns import check_names
from fl_lowrank.research.consensus import (
    FIRST_STEP_KEY,
    STEPS_KEY,
    Flows,
    Relay,
    Rows,
    periods_of,
    whole_number,
)
from fl_lowrank.research.consensus.metrics import average
from fl_lowrank.research.topology import Topology
from fl_lowrank.rng import Rng, stream
from fl_lowrank.runtime.default_device import cpu_by_default
from fl_lowrank.runtime.simulated_state import remove_with
from fl_lowrank.types import all_finite
from fl_lowrank.wire.requests import EVALUATE, TRAIN

from .. import overrides
from ..aggregation.patience import Patience
from ..checkpoint.decentralised import resume_relay, save_relay
from ..checkpoint.files import CheckpointFile, read_for_resume
from ..checkpoint.progress import TrainingProgress
from ..ledger import Ledger
from ..nodes.grid_traits import unwrap_grid
from ..running.connection import wrap_grid
from ..running.loop import EvaluateFn, RunArguments, ShouldStop
from .client_metrics import average_metrics, scalar_metrics
from .evaluation import Evaluation
from .exchange import RelayExchange
from .loop import Clocked, run_decentralised_rounds

#: Number of attempts to collect a node's model after the last round.
_LAST_ATTEMPTS = 3
#: Consecutive requests without a usable reply after which a run is aborted: 3 per node,
#: and at least 24. The limit counts requests because gossip contacts only two nodes per
#: round, and even good networks lose messages.
_MAX_EMPTY_REQUESTS = 3, 24


class Decentralised(Clocked):
    """Base of `Consensus` and `Gossip`: nodes train locally and mix over a graph.

    There is no global model. Nodes *mix*, that is, average their models with their
    neighbors, and the server only relays messages. It keeps a *public copy* of each
    node's model, which is the model as its neighbors know it.

    Round k is step k - 1 of a shared clock. In each round, the server requests a
    message from the endpoints of the edges that mix. Before replying, a node runs all
    local steps that have become due since its last request. It receives the resulting
    corrections with its next request. A node that is disconnected or replies too late
    does not mix.

    Parameters
    ----------
    topology : Topology
        The communication graph. Vertex i is the node whose ``partition-id`` is i.
    train_periods : int or sequence of int
        Number of rounds between two local steps: one value for all nodes, or one per
        node.
    evaluate_every : int
        Number of rounds between two evaluations of all nodes; 0 evaluates only after
        the last round. For an evaluation, all nodes also send their models losslessly,
        so that the server can compare and average them.
    exact : str or sequence of str
        Name patterns of arrays to send losslessly, in addition to BatchNorm running
        statistics. Like those statistics, they are mixed with Metropolis weights and
        are excluded from the consensus distance.
    seed : int
        Random seed.
    node_timeout : float
        Seconds to wait for all nodes before the first round.
    checkpoint : str or Path, optional
        Checkpoint file for ``start(resume=...)``, overwritten after every round with
        messages. It holds all public copies, and the pending corrections in float64.

    Attributes
    ----------
    evaluation : Evaluation
        The last evaluation.

    Raises
    ------
    SettingError
        If ``train_periods`` does not define a period of at least 1 for each vertex, or
        another setting has the wrong type.
    """

    def __init__(
        self,
        topology: Topology,
        *,
        train_periods: int | Sequence[int] = 1,
        evaluate_every: int = 0,
        exact: str | Sequence[str] = (),
        seed: int = 0,
        node_timeout: float = 600.0,
        checkpoint: str | Path | None = None,
    ) -> None:
        require_kind(self.name, topology, Topology, "topology.cycle(4)")
        self.topology = topology
        self.train_periods = periods_of(self.name, topology, train_periods)
        self.evaluate_every = self.whole("evaluate_every", evaluate_every, least=0)
        self.exact = split_names(exact)
        self.seed = values.parse_int(self.name, "seed", seed)
        self.node_timeout = values.parse_float(
            self.name, "node_timeout", node_timeout, least=0
        )
        self.checkpoint = values.parse_path(checkpoint)
        self._last_round = 0
        self._parts: tuple[Relay, RelayExchange] | None = None
        self._patience = self._new_patience()
        self.evaluation = Evaluation()
        self._edges = torch.zeros(0, dtype=torch.int64)
        self._trained = [0] * topology.num_nodes
        self._num_requests = 0

    @property
    def name(self) -> str:
        """Name of the strategy, for log and error messages."""
        return type(self).__name__

    def whole(self, setting: str, value: int, *, least: int = 1) -> int:
        """Parse an integer setting, or raise `SettingError`."""
        found = whole_number(value, least)
        if found is None:
            msg = (
                f"{self.name}: expected {setting} to be an integer of at least "
                f"{least}, found {value!r}"
            )
            raise SettingError(msg)
        return found

    @property
    def draws(self) -> Rng:
        """Root of all random streams; each step uses its own child stream."""
        return stream(self.seed, "mixing")

    @property
    def relay(self) -> Relay:
        """The relay of the most recently started run."""
        return self._require_started()[0]

    @property
    def ledger(self) -> Ledger:
        """Sizes of Flower's messages; ``relay.edges`` has the bytes per edge."""
        return self._require_started()[1].ledger

    @abstractmethod
    def flows(self, rows: Rows) -> Flows:
        """Return the mixing rule; called once, before the first round."""

    @abstractmethod
    def edges_at(self, step: int) -> Tensor:
        """Return the int64 indices of the edges that mix at a step, in order."""

    def codec(self) -> str:
        """Return the spec string for the nodes' messages; called after `flows`."""
        return "identity()"

    @cpu_by_default()
    def start(
        self,
        grid: Grid,
        initial_arrays: ArrayRecord,
        num_rounds: int = 3,
        timeout: float = 3600,
        train_config: ConfigRecord | None = None,
        evaluate_config: ConfigRecord | None = None,
        evaluate_fn: EvaluateFn | None = None,
        should_stop: ShouldStop | None = None,
        *,
        resume: str | Path | None = None,
    ) -> Result:
        """Run the training; see ``flwr.serverapp.strategy.Strategy.start``.

        Parameters
        ----------
        grid : Grid
            Connection to the nodes.
        initial_arrays : ArrayRecord
            The model that all nodes start from. When resuming, only its names, shapes
            and dtypes are used.
        num_rounds : int
            Total number of rounds, including those before a restart.
        timeout : float
            Seconds to wait for the replies of a round.
        train_config, evaluate_config : ConfigRecord, optional
            Settings that are sent to the nodes.
        evaluate_fn : callable, optional
            Evaluates the average of all models on the server, after every evaluation.
        should_stop : callable, optional
            Called after every round with the round number and the result so far, which
            it must not modify. If it returns True, the run ends with an evaluation of
            all nodes; local steps that became due after a node's last request are
            skipped.
        resume : str or Path, optional
            A checkpoint to resume from. Nodes keep their models; a node that has lost
            its model, or has replied since the checkpoint, restarts from its public
            copy. An unfinished round is repeated, including its local steps.

        Returns
        -------
        Result
            Its arrays are the average of the models received in the last evaluation, or
            of all public copies if no node replied.

        Raises
        ------
        ProtocolError
            If not all nodes connect in time, if too many consecutive requests have no
            usable reply (three per node, and at least 24), or if the checkpoint cannot
            be read.
        SettingError
            If the settings do not match the model or the checkpoint.
        """
        overrides.active.on_decentralised_start(self)
        check_initial(self.name, initial_arrays)
        tensors = record_to_tensors(initial_arrays)
        check_names(tensors, exact=self.exact)
        _check_mixable(self.name, initial_arrays, tensors)
        rows = Rows(layout_of(tensors), self.exact)
        if not rows.num_parameters:
            msg = (
                f"{self.name}: expected a model with parameters to mix, found "
                f"{list(tensors)} with exact={list(self.exact)}"
            )
            raise SettingError(msg)
        flows = self.flows(rows)
        relay = Relay(flows, tensors, self.exact)
        exchange = RelayExchange(self.name, relay, timeout, self.node_timeout)
        self._parts = relay, exchange
        self._last_round = num_rounds
        self._trained = [0] * self.topology.num_nodes
        self.evaluation = Evaluation()
        self._patience = self._new_patience()
        progress = TrainingProgress(initial_arrays)
        path = values.parse_path(resume)
        stored = read_for_resume(self.name, path, "room") if path else None
        if path and stored:
            resumed = resume_relay(self.name, path, stored, relay, initial_arrays)
            exchange.ledger, progress, clock = resumed
            self.restore_clock(clock)
        is_saved = self.checkpoint is not None or path is not None
        remove_with(relay.run_id, unwrap_grid(grid), None if is_saved else relay)
        file = None
        if self.checkpoint:
            file = CheckpointFile(self.name, self.checkpoint, stored)

        is_resumed = bool(stored)
        del stored  # it holds a copy of each node's model

        def save() -> None:
            if file is not None:
                ledger = exchange.ledger
                save_relay(self.name, file, relay, ledger, progress, self.clock())

        self.summary()
        save()  # so that no request ID is reused after a restart
        grid = wrap_grid(grid, exchange.registry, waits_for_uploads=True)
        if not is_resumed:  # a resumed run continues with the nodes that are connected
            exchange.wait_for_all(grid)
        plan = RunArguments(
            grid,
            num_rounds,
            timeout,
            train_config or ConfigRecord(),
            evaluate_config or ConfigRecord(),
            evaluate_fn,
            should_stop,
        )
        plan.track_configs(progress)
        result = run_decentralised_rounds(self, plan, progress, save)
        log(INFO, "%s: %s", self.name, exchange.ledger.summary())
        if not result.arrays:
            text = (
                "%s: no node sent its model for evaluation, so the result is the "
                "average of the server's public copies; check that the ClientApp has "
                "an @app.evaluate() function, and that the clients are running"
            )
            log(WARNING, text, self.name)
            copies = [relay.copy_of(vertex) for vertex in range(len(relay.clients))]
            result.arrays = tensors_to_record(average(copies), initial_arrays)
        return result

    def clock(self) -> dict[str, Any]:
        """Return the state of the local-step schedule, for a checkpoint."""
        return {"trained": self._trained}

    def restore_clock(self, clock: Mapping[str, Any]) -> None:
        """Restore the state that `clock` returned."""
        self._trained = clock["trained"]

    def configure_train(
        self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid
    ) -> list[Message]:
        """Request messages from the endpoints of this round's edges.

        Before an evaluation, all other nodes are asked to run their outstanding local
        steps, without sending a message to their neighbors.
        """
        del arrays
        _, exchange = self._require_started()
        step = server_round - 1
        self._edges = self.edges_at(step)
        senders = set(self.topology.vertices_at(self._edges).tolist())
        connected = exchange.wait_for(grid, 1 if senders else 0)
        draws = self.draws.child(step)
        requests = {}
        for vertex in range(self.topology.num_nodes):
            first, count = self.steps_due(vertex, server_round)
            silent = vertex not in senders
            if silent and (count == 0 or self.attempts_after(server_round) == 0):
                continue  # its local steps can wait until it mixes or is evaluated
            # A disconnected node skips these steps, and does not make up for them.
            self._trained[vertex] = server_round
            if vertex not in connected:
                continue
            requests[vertex] = exchange.request(
                vertex,
                connected[vertex],
                dict(config.items())
                | {
                    "server-round": server_round,
                    FIRST_STEP_KEY: first,
                    STEPS_KEY: count,
                },
                TRAIN,
                codec="" if silent else self.codec(),
                draws=draws.child(vertex).key,
            )
        if senders and not connected:
            # Each such round has waited the full node timeout, so allow only three of
            # them.
            third = math.ceil(self._patience.most / 3)
            self._patience.record_outcome(usable=False, count=third)
        self._num_requests = len(requests)
        return exchange.attach_requests(server_round, requests, TRAIN)

    def aggregate_train(
        self, server_round: int, replies: Iterable[Message]
    ) -> tuple[None, MetricRecord]:
        """Update the public copies, and queue the corrections for each edge.

        There is no global model, so no arrays are returned.
        """
        relay, exchange = self._require_started()
        valid, errors = exchange.match(server_round, replies, TRAIN)
        found = []
        for vertex, message in valid.items():
            reply = exchange.read(server_round, vertex, message)
            if reply is None:
                continue
            try:
                if reply.lossy:  # empty if the node has only trained
                    relay.enter(vertex, reply)
            except CompressionError as error:
                exchange.reject(server_round, vertex, error)
                continue
            found.append(scalar_metrics(message))
        mixed = relay.mix(self._edges)
        self._patience.record_outcome(
            usable=bool(found),
            answered=bool(valid),
            errors=errors,
            count=self._num_requests,
        )
        # Skip nodes that only mixed.
        trained = [numbers for numbers in found if numbers]
        metrics = MetricRecord({**average_metrics(trained)})
        counts = {"num_replies": len(found), "num_mixed": len(mixed)}
        for key, value in (relay.edges.totals() | counts).items():
            metrics.setdefault(key, value)  # the app's metrics take precedence
        return None, metrics

    def configure_evaluate(
        self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid
    ) -> list[Message]:
        """Request an evaluation from the nodes that have not yet sent one."""
        del arrays
        _, exchange = self._require_started()
        if self.evaluation.round != server_round:
            self.evaluation = Evaluation(server_round)
        requests = {
            vertex: exchange.request(
                vertex,
                node,
                dict(config.items()) | {"server-round": server_round},
                EVALUATE,
            )
            for vertex, node in exchange.vertices(grid).items()
            if vertex not in self.evaluation.models
        }
        return exchange.attach_requests(server_round, requests, EVALUATE)

    def aggregate_evaluate(
        self, server_round: int, replies: Iterable[Message]
    ) -> MetricRecord | None:
        """Aggregate the metrics and models of this round's evaluation."""
        relay, exchange = self._require_started()
        valid, _ = exchange.match(server_round, replies, EVALUATE)
        for vertex, message in valid.items():
            reply = exchange.read(server_round, vertex, message)
            try:
                if reply is not None:
                    self.evaluation.add(relay, vertex, reply, message)
            except CompressionError as error:
                exchange.reject(server_round, vertex, error)
        if not self.evaluation.models:
            return None
        return self.evaluation.metrics(relay)

    def steps_due(self, vertex: int, round_: int) -> tuple[int, int]:
        """Return the index of a node's first due local step, and how many are due."""
        period = self.train_periods[vertex]
        first = math.ceil(self._trained[vertex] / period)
        end = math.ceil(round_ / period)
        return first, end - first

    def attempts_after(self, round_: int) -> int:
        """Return the number of evaluation attempts after a round; 0 for none."""
        if round_ == self._last_round:
            return _LAST_ATTEMPTS
        if self.evaluate_every > 0 and round_ % self.evaluate_every == 0:
            return 1
        return 0

    def _new_patience(self) -> Patience:
        for_each, least = _MAX_EMPTY_REQUESTS
        most = max(for_each * self.topology.num_nodes, least)
        return Patience(self.name, most, "requests")

    def _require_started(self) -> tuple[Relay, RelayExchange]:
        if self._parts is None:
            msg = f"{self.name}: no run has been started; call start() first"
            raise ProtocolError(msg)
        return self._parts


def _check_mixable(
    who: str, arrays: ArrayRecord, tensors: Mapping[str, Tensor]
) -> None:
    """Reject arrays that cannot be averaged, before training starts."""
    for name, array in arrays.items():
        if array.dtype.startswith("complex"):
            what = "complex numbers"
            todo = "send them as pairs of real numbers (torch.view_as_real)"
        elif not all_finite(tensors[name]):
            what = "NaN or infinite numbers"
            todo = "exclude this buffer from the state dict (persistent=False)"
        else:
            continue
        msg = f"{who}: array {name!r} holds {what}, which cannot be mixed; {todo}"
        raise SettingError(msg)
