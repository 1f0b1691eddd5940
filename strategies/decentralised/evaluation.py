"""One evaluation of all nodes: their metrics and their models."""

from dataclasses import dataclass, field

from flwr.app import Message, MetricRecord
from torch import Tensor

from fl_lowrank.research.consensus import Relay
from fl_lowrank.research.consensus.metrics import average, consensus_distance
from fl_lowrank.wire.requests import Reply

from .client_metrics import scalar_metrics, summarize_metrics


@dataclass
class Evaluation:
    """The replies of the nodes to one evaluation.

    Attributes
    ----------
    round : int
        The round after which the evaluation was requested.
    models : dict
        Models by vertex.
    """

    round: int = 0
    models: dict[int, dict[str, Tensor]] = field(default_factory=dict)
    _numbers: dict[int, dict[str, float]] = field(default_factory=dict)

    def add(self, relay: Relay, vertex: int, reply: Reply, message: Message) -> None:
        """Add the reply of a vertex; raise `WireError` if it contains no model."""
        self.models[vertex] = relay.model(reply)
        self._numbers[vertex] = scalar_metrics(message)

    def mean(self) -> dict[str, Tensor]:
        """Average the models."""
        return average([self.models[vertex] for vertex in sorted(self.models)])

    def metrics(self, relay: Relay) -> MetricRecord:
        """Return the nodes' metrics, the consensus distance and the edge traffic.

        Each metric that a majority of nodes reports appears as its mean, as
        ``..._deviation`` (the standard deviation over the nodes), and as ``..._agents``
        (the list of values by vertex).
        """
        vertices = sorted(self.models)
        record = summarize_metrics(self._numbers[vertex] for vertex in vertices)
        models = [self.models[vertex] for vertex in vertices]
        distance = consensus_distance(relay.rows, models, self.mean())
        added = {"num_nodes": len(vertices), "consensus_distance": distance}
        for key, value in (added | relay.edges.totals()).items():
            record.setdefault(key, value)  # the app's metrics take precedence
        return record
