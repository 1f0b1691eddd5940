"""Predict the classes of a table's new rows with the model of a finished simulation."""

import json
from pathlib import Path

import numpy as np
import pandas as pd
import torch

from fl_lowrank.simulations import load_model

task = json.loads(Path("runs/churn/config.json").read_text())["task"]
table = pd.read_csv("new.csv", dtype=str, keep_default_na=False).rename(
    columns=str.strip
)
missing = ["", "?", "-", "na", "n/a", "#n/a", "nan", "null", "none"]

features = []  # task["columns"] lists the columns in the order of their features
for column in task["columns"]:
    cells = table[column["name"]].str.strip().str.casefold()
    if "categories" in column:
        known = [value.casefold() for value in column["categories"]]
        if unknown := set(cells).difference(known, missing):
            raise ValueError(f"{column['name']} has unknown categories: {unknown}")
        features += [cells == value for value in known]
    else:
        numbers = cells.mask(cells.isin(missing), "nan").astype(float)
        standardized = (numbers - column["mean"]) / column["std"]
        features.append(standardized.where(np.isfinite(numbers), 0))

x = torch.tensor(np.column_stack(features), dtype=torch.float32)
if not x.isfinite().all():
    raise ValueError("a number is too large")
with torch.no_grad():
    logits = load_model("runs/churn")(x)
print([task["class_names"][i] for i in logits.argmax(dim=1)])
