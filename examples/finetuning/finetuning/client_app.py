"""The client trains as usual; two lines load and return the optimizer's moments."""

import torch
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from peft import get_peft_model_state_dict, set_peft_model_state_dict

from fl_lowrank.clients import CompressionMod, load_moments, moments_of

from .task import client_samples, initial_arrays, load_model, loss_of

app = ClientApp(mods=[CompressionMod(initial_arrays=initial_arrays)])


@app.train()
def train(msg: Message, context: Context) -> Message:
    """Train the received adapters for some steps."""
    config = context.run_config
    name = str(config["model"])
    model = load_model(name)
    set_peft_model_state_dict(model, msg.content["arrays"].to_torch_state_dict())
    trainable = [p for p in model.parameters() if p.requires_grad]
    optimizer = torch.optim.AdamW(trainable, lr=msg.content["config"]["lr"])
    load_moments(optimizer, model, msg.content)

    samples = client_samples(name, context.node_config)
    number = int(msg.content["config"]["server-round"])
    torch.manual_seed(1000 * int(config["seed"]) + number)
    steps, total = int(config["local-steps"]), 0.0
    for _ in range(steps):
        batch = [samples[i] for i in torch.randint(len(samples), (4,))]
        optimizer.zero_grad()
        loss = loss_of(model, batch)
        loss.backward()
        optimizer.step()
        total += float(loss.detach())

    metrics = {"num-examples": len(samples), "loss": total / steps}
    content = {
        "arrays": ArrayRecord(get_peft_model_state_dict(model)),
        "metrics": MetricRecord(metrics),
        "moments": moments_of(optimizer, model),
    }
    return Message(RecordDict(content), reply_to=msg)
