"""A federation on Flower's legacy API that reports its instructions and results."""

from collections.abc import Callable, Mapping
from typing import Any

from flwr.app import Array, Context, RecordDict
from flwr.client import Client, NumPyClient
from flwr.common import NDArrays, Parameters, ndarrays_to_parameters
from flwr.server import Server, SimpleClientManager
from flwr.server.client_proxy import ClientProxy
from flwr.server.strategy import FedAvg

from clients import CompressedClient, ContextHome
from strategies import Compressed

type Records = Mapping[str, Mapping[str, object]]
#: Receives a label and the content of each delivered message.
type Listener = Callable[[str, Records], None]
#: Returns the trained arrays of a client, given the global model and its partition.
type Fit = Callable[[NDArrays, int], NDArrays]


class _Client(NumPyClient):
    def __init__(self, partition: int, fit: Fit) -> None:
        self._partition, self._fit = partition, fit

    def fit(self, parameters, config):
        metrics = {"loss": 0.5 * self._partition}
        return self._fit(parameters, self._partition), 2**self._partition, metrics

    def evaluate(self, parameters, config):
        return 0.5, 4, {}


class _Proxy(ClientProxy):
    def __init__(self, cid: str, client: Client, listen: Listener) -> None:
        super().__init__(cid)
        self._client, self._listen = client, listen

    def _call(self, method: str, ins: object) -> Any:
        self._listen(f"{method} request to client {self.cid}", _to_records(ins))
        result = getattr(self._client, method)(ins)
        self._listen(f"{method} reply from client {self.cid}", _to_records(result))
        return result

    def get_properties(self, ins, timeout, group_id):
        # Not reported: the server registers its clients in threads, in any order.
        return self._client.get_properties(ins)

    def get_parameters(self, ins, timeout, group_id):
        return self._call("get_parameters", ins)

    def fit(self, ins, timeout, group_id):
        return self._call("fit", ins)

    def evaluate(self, ins, timeout, group_id):
        return self._call("evaluate", ins)

    def reconnect(self, ins, timeout, group_id):
        raise NotImplementedError


class _OrderedFedAvg(FedAvg):
    """FedAvg with a fixed order of summation; Flower collects the results in a set."""

    def aggregate_fit(self, server_round, results, failures):
        assert not failures, failures
        ordered = sorted(results, key=lambda pair: pair[0].cid)
        return super().aggregate_fit(server_round, ordered, failures)


def run_legacy_api(
    initial: NDArrays,
    fit: Fit,
    settings: Mapping[str, Any],
    num_clients: int,
    num_rounds: int,
    listen: Listener,
) -> Records:
    """Train one client at a time; return the final model and the losses."""
    manager = SimpleClientManager()
    for partition in range(num_clients):
        context = Context(
            1, 101 + partition, {"partition-id": partition}, RecordDict(), {}
        )
        client = CompressedClient(
            _Client(partition, fit), context=context, memory=ContextHome()
        )
        manager.register(_Proxy(str(101 + partition), client, listen))
    inner = _OrderedFedAvg(
        fraction_fit=0.7,
        fraction_evaluate=0.4,
        initial_parameters=ndarrays_to_parameters(initial),
        inplace=False,  # in place, Flower truncates the weights of integer arrays to 0
    )
    server = Server(client_manager=manager, strategy=Compressed(inner, **settings))
    server.set_max_workers(1)
    history, _ = server.fit(num_rounds, timeout=None)
    losses = {str(round_): loss for round_, loss in history.losses_distributed}
    return {"arrays": _to_arrays(server.parameters), "losses": losses}


def _to_records(message: object) -> Records:
    """Return each field of an instruction or a result as a record."""
    records = dict[str, Mapping[str, object]]()
    for name, value in vars(message).items():
        if isinstance(value, Parameters):
            records[name] = _to_arrays(value)
        else:
            records[name] = dict(value) if isinstance(value, Mapping) else {name: value}
    return records


def _to_arrays(parameters: Parameters) -> dict[str, Array]:
    return {
        str(index): Array("uint8", (len(data),), parameters.tensor_type, bytes(data))
        for index, data in enumerate(parameters.tensors)
    }
