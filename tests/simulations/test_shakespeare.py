"""Language model training under client crashes, lost replies and a restart."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from statistics import fmean

import pytest

from fl_lowrank.tools.testing import Faults, LoopbackGrid, RandomFaults
from simulations.client_app import app as client_app
from simulations.config import Settings
from simulations.experiments import EXPERIMENTS
from simulations.results import RunFolder
from simulations.server_app import run_federated


def _loss(settings: Settings, folder: Path, faults: Faults, *rounds: int) -> float:
    """Train up to each of `rounds` with a new server, which resumes from a checkpoint.

    Returns the mean of the last five losses, which differ by 0.03 between rounds.
    """
    grid = LoopbackGrid(
        client_app,
        EXPERIMENTS["shakespeare"].num_clients,
        run_config=settings.to_run_config(),
        faults=faults,
    )
    checkpoint = str(folder / "server.ckpt")
    for last in rounds:
        run_federated(
            grid,
            replace(settings, num_rounds=last, out=str(folder), checkpoint=checkpoint),
        )
    return fmean(r["loss"] for r in RunFolder(folder).read_rounds()[-5:])


@pytest.mark.slow(minutes=2)
@pytest.mark.timeout(1800)
def test_faults_do_not_change_the_loss(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Clients crash, replies are lost, and the server is restarted halfway."""
    # An evaluation takes longer than a round, and only the last five are needed.
    monkeypatch.setattr(Settings, "evaluates_after", lambda self, number: number > 25)
    settings = next(
        replace(run.settings, model="transformer", local_steps=8)  # for speed
        for run in EXPERIMENTS["shakespeare"].runs({}, None)
        if run.setting == "compressed"
    )
    faults = RandomFaults(seed=0, lose_reply=0.05, crash_before_save=0.05)
    expected = _loss(settings, tmp_path / "without", Faults(), 30)
    found = _loss(settings, tmp_path / "with", faults, 15, 30)
    print(f"loss without faults {expected:.4f}, with them {found:.4f}")
    assert found == pytest.approx(expected, abs=0.02)
