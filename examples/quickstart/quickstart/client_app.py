"""The ClientApp. Adding `CompressionMod` is the only change for compression."""

from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp

from fl_lowrank.clients import CompressionMod

from . import task

app = ClientApp(mods=[CompressionMod()])


def load_model_and_data(msg: Message, context: Context) -> tuple[task.Net, tuple]:
    """Return the received global model, and the client's train and test loaders."""
    model = task.Net()
    model.load_state_dict(msg.content["arrays"].to_torch_state_dict())
    node = context.node_config
    if "data-path" in node:  # a deployed client with its own data
        samples = task.load_file(node["data-path"])
    else:
        samples = task.load_partition(node["partition-id"], node["num-partitions"])
    return model, task.split(samples)


@app.train()
def train(msg: Message, context: Context) -> Message:
    """Train on the local data, and reply with the model; the mod compresses it."""
    model, (training, _) = load_model_and_data(msg, context)
    epochs, lr = context.run_config["local-epochs"], msg.content["config"]["lr"]
    loss = task.train(model, training, epochs, lr)
    metrics = {"train_loss": loss, "num-examples": len(training.dataset)}
    content = {
        "arrays": ArrayRecord(model.state_dict()),
        "metrics": MetricRecord(metrics),
    }
    return Message(RecordDict(content), reply_to=msg)


@app.evaluate()
def evaluate(msg: Message, context: Context) -> Message:
    """Evaluate the global model on the client's held-out data."""
    model, (_, testing) = load_model_and_data(msg, context)
    accuracy = task.test(model, testing)
    metrics = {"accuracy": accuracy, "num-examples": len(testing.dataset)}
    return Message(RecordDict({"metrics": MetricRecord(metrics)}), reply_to=msg)
