"""The server averages adapters and moments, evaluates the model, and saves it."""

from logging import getLogger
from pathlib import Path

from flwr.app import ArrayRecord, ConfigRecord, Context, MetricRecord
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg
from peft import set_peft_model_state_dict

from fl_lowrank.strategies import Compressed

from .task import initial_arrays, load_model, perplexity, test_samples

app = ServerApp()


@app.main()
def main(grid: Grid, context: Context) -> None:
    """Fine-tune, and log the perplexity before the first round and after each one."""
    config = context.run_config
    name, folder = str(config["model"]), Path(str(config["save-to"])).resolve()
    model, samples = load_model(name), test_samples(name)

    def evaluate(server_round: int, arrays: ArrayRecord) -> MetricRecord:
        set_peft_model_state_dict(model, arrays.to_torch_state_dict())
        return MetricRecord({"perplexity": perplexity(model, samples)})

    strategy = Compressed(FedAvg(fraction_evaluate=0.0), moments=True)
    strategy.start(
        grid,
        initial_arrays(context),
        num_rounds=int(config["num-rounds"]),
        train_config=ConfigRecord({"lr": config["lr"]}),
        evaluate_fn=evaluate,
    )
    model.save_pretrained(folder)
    getLogger("flwr").info("The adapters are in %s", folder)
