"""The recipes for one's own data run as printed, from a folder outside the clone."""

import re
import shutil
import sys
from ast import literal_eval
from dataclasses import replace
from pathlib import Path
from runpy import run_path

import numpy as np
import pandas as pd
import pytest
import torch
from sklearn.datasets import load_digits, load_wine

from simulations.data import load_dataset
from simulations.data.custom.splitting import choose_test_samples
from simulations.runner.arguments import read_arguments
from simulations.runner.in_process import train_over_loopback
from simulations.storage.results import RunFolder
from tests.manual.own_data_page import PAGE, PROGRAMS, prepare_images


def prepare_table():
    x, y = load_wine(return_X_y=True, as_frame=True)
    x.iloc[::9, 0] = np.nan
    cellar = ["North", "south ", "", "NORTH"] * 44 + ["None"] * 2
    x = x.assign(cellar=cellar, year=1990, Churn=y.map("wine {}".format))
    x.to_csv("churn.csv")
    return re.search(r"simulate (--dataset churn\.csv.*)", PAGE)[1].split()


def prepare_sites():
    shutil.copy(PROGRAMS / "sites.py", ".")
    x, y = load_digits(n_class=4, return_X_y=True, as_frame=True)
    (x / 16).assign(label=y).to_csv("table.csv", index=False)
    return re.search(r"simulate (--dataset sites\.py.*)", PAGE)[1].split()


@pytest.fixture(autouse=True)
def _enter_users_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    yield
    for name in "task", "sites":
        sys.modules.pop(name, None)


@pytest.mark.parametrize(
    ("prepare", "num_clients"),
    [(prepare_images, 3), (prepare_sites, 8)],
)
def test_a_recipe_learns(prepare, num_clients, tmp_path):
    (run,) = read_arguments([*prepare(), "--num-rounds", "4"]).runs
    assert run.num_clients == num_clients
    train_over_loopback(run.num_clients, replace(run.settings, out=str(tmp_path)))
    assert RunFolder(tmp_path).read_rounds()[-1]["accuracy"] > 0.6


def test_a_table_learns_and_its_model_classifies_new_rows(capsys):
    arguments = read_arguments([*prepare_table(), "--num-rounds", "4"])
    (run,), root = arguments.runs, arguments.root
    train_over_loopback(run.num_clients, replace(run.settings, out=str(root)))
    assert RunFolder(root).read_rounds()[-1]["accuracy"] > 0.6
    table = pd.read_csv("churn.csv", dtype=str, keep_default_na=False)
    labels = table.pop("Churn")
    table.iloc[:, ::-1].to_csv("new.csv", index=False)
    Path("churn.csv").unlink()
    program = run_path(PROGRAMS / "predict_rows.py")
    data = load_dataset(run.settings.dataset)  # which is cached
    is_test = choose_test_samples(labels.to_numpy(str), "table")
    torch.testing.assert_close(program["x"][is_test], data.test_x)
    torch.testing.assert_close(program["x"][~is_test], data.train_x)
    is_right = labels == literal_eval(capsys.readouterr().out)
    accuracy = RunFolder(root).read_rounds()[-1]["accuracy"]
    assert is_right[is_test].mean() == pytest.approx(accuracy)


def encode_rows(text, monkeypatch):
    """Return the features that the example program gives to the model of a table."""
    columns = [{"name": "a", "mean": 1, "std": 2}, {"name": "b", "categories": ["u"]}]
    task = {"columns": columns, "class_names": ["no", "yes"]}
    Path("runs/churn").mkdir(parents=True)
    RunFolder(Path("runs/churn")).write("config.json", {"task": task})
    Path("new.csv").write_text(f"a,b\n{text}")
    monkeypatch.setattr("simulations.load_model", lambda _: torch.nn.Identity())
    program = run_path(PROGRAMS / "predict_rows.py")
    return program["x"].tolist()


def test_the_program_for_tables_treats_missing_cells_as_training_does(monkeypatch):
    cells = "", "NA", " ? ", "None", "inf", "-Infinity", "NaN"
    text = "5,U\n" + "".join(f"{cell},u\n" for cell in cells) + "3,\n"
    assert encode_rows(text, monkeypatch) == [[2, 1], *[[0, 1]] * len(cells), [1, 0]]


@pytest.mark.parametrize("row", ["high,u", "1e300,u", "1,v"])
def test_the_program_for_tables_raises_on_other_cells(row, monkeypatch):
    with pytest.raises(ValueError, match=r"'high'|too large|unknown categories"):
        encode_rows(row, monkeypatch)
