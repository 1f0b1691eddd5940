"""The user's annotations may name classes that only type checkers import."""

from pathlib import Path

from fl_lowrank.compressors.registry import CLASSES
from simulations.storage.results import RunFolder

SOURCE = """
from dataclasses import dataclass
from typing import TYPE_CHECKING

from fl_lowrank import TopK
from flwr.serverapp.strategy import FedAvg
from torch import nn

if TYPE_CHECKING:
    from typing import Any
    from torch.nn import Module


def build_model(num_classes: int) -> Module:
    return nn.Sequential(nn.Flatten(), nn.Linear(64, num_classes))


def build_strategy(**sampling: Any):
    return FedAvg(**sampling)


@dataclass(frozen=True)
class Annotated(TopK):
    name = "annotated"
    hint: Any | None = None
"""


def test_a_model_a_strategy_and_a_compressor_train(simulate, monkeypatch):
    monkeypatch.setenv("FL_LOWRANK_IMPORT", "")
    monkeypatch.setattr(CLASSES, "data", dict(CLASSES.data))
    Path("deferred.py").write_text(SOURCE)
    simulate(
        "--engine loopback --train-samples 60 --num-clients 2 --num-rounds 1 --name a "
        "--model deferred.py:build_model --strategy deferred.py:build_strategy "
        "--import deferred.py --uplink annotated(fraction=0.1)"
    )
    assert RunFolder(Path("runs/a")).read_rounds()[1]["num_replies"] == 2
