"""Methods that send different models to their clients, as accuracy tasks."""

from collections.abc import Iterable
from statistics import fmean

import torch
from flwr.app import ArrayRecord, ConfigRecord, Message, RecordDict
from flwr.serverapp import Grid
from flwr.serverapp.strategy import FedAvg

from ..federation import Federation, Outcome, Settings, build_mlp
from .methods import State, read_replies, run_on_grid

#: The fraction of the hidden units that a client trains, by its index.
_WIDTHS = 1.0, 0.75, 0.5, 0.25
_NUM_CLUSTERS = 3


class _OwnModels(FedAvg):
    """Sends each client the model that `select_model` returns."""

    def select_model(self, client: int, model: State) -> State:
        """Return a client's model; each subclass has its own rule."""
        raise NotImplementedError

    def configure_train(
        self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid
    ) -> Iterable[Message]:
        self.model: State = arrays.to_torch_state_dict()
        config["server-round"] = server_round
        self.nodes = sorted(grid.get_node_ids())
        messages = []
        for client, node in enumerate(self.nodes):
            own = ArrayRecord(self.select_model(client, self.model))
            content = RecordDict({"arrays": own, "config": config})
            messages.append(Message(content, node, "train"))
        return messages


class _Submodels(_OwnModels):
    """Sends the first hidden units, and averages each entry over those that have it.

    This is HeteroFL of E. Diao, J. Ding, V. Tarokh, ICLR 2021, arXiv 2010.01264.
    """

    def select_model(self, client: int, model: State) -> State:
        first, bias, last, last_bias = model.values()
        width = round(_WIDTHS[client % len(_WIDTHS)] * len(bias))
        arrays = first[:width], bias[:width], last[:, :width].contiguous(), last_bias
        return dict(zip(model, arrays, strict=True))

    def aggregate_train(
        self, server_round: int, replies: Iterable[Message]
    ) -> tuple[ArrayRecord, None]:
        del server_round
        states, new = read_replies(replies), dict[str, torch.Tensor]()
        for name, old in self.model.items():
            total, shares = torch.zeros_like(old), torch.zeros_like(old)
            for state, share in states:
                part = tuple(map(slice, state[name].shape))
                total[part] += share * state[name]
                shares[part] += share
            new[name] = torch.where(shares > 0.0, total / shares, old)
        return ArrayRecord(new), None


class _Clusters(_OwnModels):
    """Keeps one model for each of several fixed groups of clients."""

    def __init__(self, initial: State) -> None:
        super().__init__(fraction_evaluate=0.0)
        self.models = [initial] * _NUM_CLUSTERS

    def select_model(self, client: int, model: State) -> State:
        del model
        return self.models[client % _NUM_CLUSTERS]

    def aggregate_train(
        self, server_round: int, replies: Iterable[Message]
    ) -> tuple[ArrayRecord, None]:
        del server_round
        groups: list[list[Message]] = [[] for _ in self.models]
        for reply in replies:
            client = self.nodes.index(reply.metadata.src_node_id)
            groups[client % _NUM_CLUSTERS].append(reply)
        for cluster, states in enumerate(map(read_replies, groups)):
            if states:
                self.models[cluster] = {
                    name: torch.stack([w * state[name] for state, w in states]).sum(0)
                    for name in self.model
                }
        return ArrayRecord(self.models[0]), None


def _run(
    federation: Federation, strategy: _OwnModels, initial: State, settings: Settings
) -> Outcome:
    def load(state: State) -> torch.nn.Module:
        first, _, last, _ = state.values()
        model = build_mlp(first.shape[1], *reversed(last.shape))
        model.load_state_dict(state)
        return model

    def train(client: int, round_: int, received: State) -> State:
        federation.train(model := load(received), client, round_)
        return model.state_dict()

    def score(state: State) -> float:
        models = strategy.models if isinstance(strategy, _Clusters) else [state]
        return fmean(federation.score(load(model)) for model in models)

    return run_on_grid(federation, strategy, initial, train, score, settings)


def run_submodels(federation: Federation, settings: Settings) -> Outcome:
    """Train a network with one hidden layer on clients of different widths."""
    strategy = _Submodels(fraction_evaluate=0.0)
    return _run(federation, strategy, federation.model.state_dict(), settings)


def run_clusters(federation: Federation, settings: Settings) -> Outcome:
    """Train one network for each cluster of clients; the score is their mean."""
    initial = federation.model.state_dict()
    return _run(federation, _Clusters(initial), initial, settings)
