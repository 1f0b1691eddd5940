"""The stored uncompressed baseline of `make run` still matches the code."""

from dataclasses import replace
from pathlib import Path

import pytest

import simulations
from fl_lowrank.tools.testing import LoopbackGrid
from simulations.client_app import app
from simulations.config import Settings, default_run_config
from simulations.report.baseline import baseline_of
from simulations.report.notes import notes
from simulations.report.summary import Summary, read_summary
from simulations.server_app import run_federated
from simulations.storage.results import RunFolder


@pytest.fixture(scope="module")
def uncompressed(tmp_path_factory: pytest.TempPathFactory) -> Summary:
    """Run two uncompressed rounds of the default task."""
    folder = tmp_path_factory.mktemp("run")
    config = {"uplink": "none", "num-rounds": 2, "out": str(folder)}
    settings = Settings.from_run_config(default_run_config() | config)
    grid = LoopbackGrid(app, 20, run_config=settings.to_run_config())
    run_federated(grid, settings)
    return read_summary("today", [RunFolder(Path(folder))])


def compressed(summary: Summary, **changes: object) -> Summary:
    run_config = {**summary.config["run_config"], "uplink": "sign()", **changes}
    return replace(summary, config={**summary.config, "run_config": run_config})


def test_first_rounds_match_the_stored_baseline(uncompressed: Summary) -> None:
    baseline = baseline_of([compressed(uncompressed)])
    assert baseline is not None
    assert baseline.num_rounds == 2
    assert baseline.loss == pytest.approx(uncompressed.loss, rel=1e-3)
    assert baseline.bytes_up == pytest.approx(uncompressed.bytes_up, rel=1e-3)
    assert list(notes([baseline])) == []


def test_other_tasks_have_no_baseline() -> None:
    folder = Path(simulations.__file__).parent / "experiments" / "uncompressed"
    measured = read_summary("measured", [RunFolder(folder)])
    assert baseline_of([compressed(measured)]) is not None
    assert baseline_of([measured]) is None
    today = compressed(measured, uplink="none", **{"max-norm": Settings.max_norm})
    assert baseline_of([today]) is None
    assert baseline_of([compressed(measured, lr=0.2)]) is None
    assert baseline_of([replace(compressed(measured), num_clients=5)]) is None
