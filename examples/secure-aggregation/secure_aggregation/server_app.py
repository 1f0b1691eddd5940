"""The ServerApp. Wrapping the strategy in `Compressed` is the only change."""

from flwr.app import Context
from flwr.common import ndarrays_to_parameters
from flwr.server import LegacyContext, ServerConfig
from flwr.server.strategy import FedAvg
from flwr.server.workflow import DefaultWorkflow, SecAggPlusWorkflow
from flwr.serverapp import Grid, ServerApp

from fl_lowrank.strategies import Compressed

from .task import build_model, get_weights, test

app = ServerApp()


def evaluate(server_round, parameters, config):
    """Test the global model on the server."""
    loss, accuracy = test(build_model(parameters))
    return loss, {"accuracy": accuracy}


@app.main()
def main(grid: Grid, context: Context) -> None:
    """Run FedAvg under SecAgg+; the log ends with the accuracy and the traffic."""
    config = context.run_config
    strategy = FedAvg(
        fraction_evaluate=0.0,
        min_available_clients=config["num-shares"],
        initial_parameters=ndarrays_to_parameters(get_weights(build_model())),
        evaluate_fn=evaluate,
    )
    strategy = Compressed(strategy)
    secure = SecAggPlusWorkflow(
        config["num-shares"], config["reconstruction-threshold"]
    )
    rounds = ServerConfig(config["num-rounds"])
    DefaultWorkflow(secure)(grid, LegacyContext(context, rounds, strategy))
