"""Decentralized training on Ray gives the results of the local driver."""

from pathlib import Path

import pytest

from simulations.decentralised.driver import LocalTraining
from simulations.runner.superlink import LocalSuperLink
from simulations.storage.results import Round
from tests.support.simulation_runs import (
    ROUNDED,
    decentralised_in_process,
    decentralised_on_ray,
)

COMMON = "--train-samples 240 --batch-size 8 --device cpu"
TOPK = "--compressor 'topk(fraction=0.2) >> natural()' --gamma 0.3"


def in_one_process(text: str) -> tuple[LocalTraining, Round]:
    training = decentralised_in_process(f"{COMMON} {text}")
    return training, training.measure()


def test_flwr_run_on_ray_agrees_with_one_process(tmp_path: Path) -> None:
    text = (
        "--model digits-cnn --max-steps 3 --topology torus:3x4 "
        f"--train-periods 1,1,2,2 {TOPK}"
    )
    with LocalSuperLink(tmp_path / "superlink.log") as link:
        (entry,) = decentralised_on_ray(link, f"{COMMON} {text}", 12, tmp_path)
    _, measured = in_one_process(text)
    same = measured.keys() - ROUNDED
    assert {k: entry[k] for k in same} == {k: measured[k] for k in same}
    assert entry["loss"] == pytest.approx(measured["loss"], rel=1e-4)
