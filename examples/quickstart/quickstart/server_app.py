"""The ServerApp. Wrapping the strategy in `Compressed` is the only change."""

from flwr.app import ArrayRecord, ConfigRecord, Context
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.strategies import Compressed

from .task import Net

app = ServerApp()


@app.main()
def main(grid: Grid, context: Context) -> None:
    """Run FedAvg; the last lines of the log report the accuracy and the traffic."""
    config = context.run_config
    strategy = FedAvg(fraction_train=config["fraction-train"])
    strategy = Compressed(strategy)
    strategy.start(
        grid=grid,
        initial_arrays=ArrayRecord(Net().state_dict()),
        num_rounds=config["num-rounds"],
        train_config=ConfigRecord({"lr": config["lr"]}),
    )
