"""Predict the classes of new samples with the model of a finished simulation."""

import json
from pathlib import Path

import torch
from sklearn.datasets import load_digits

from fl_lowrank.simulations import load_model

model = load_model("runs/mine")
task = json.loads(Path("runs/mine/config.json").read_text())["task"]

x = torch.as_tensor(load_digits().images[:5] / 16)  # as in digits.npz
if task["conversion"]["moves_channels"]:
    x = x.movedim(-1, 1)
x = x.reshape(-1, *task["input_shape"]) / task["conversion"]["divisor"]
with torch.no_grad():
    logits = model(x.to(getattr(torch, task["input_dtype"])))
print([task["class_names"][i] for i in logits.argmax(dim=1)])
