"""Language model training under client crashes, lost replies and a restart."""

from dataclasses import dataclass, replace
from pathlib import Path

from fl_lowrank.tools.testing import LOST, Fault, Faults, LoopbackGrid
from simulations.client_app import app as client_app
from simulations.config import Settings
from simulations.experiments import EXPERIMENTS
from simulations.server_app import run_federated
from simulations.storage.results import RunFolder

#: Not the first round of a server, because a failed registration is repeated by the
#: wall clock.
FAULTY_ROUNDS = 2, 3, 4, 5, 8, 9


@dataclass(frozen=True)
class _FaultsByRound(Faults):
    """Every second node suffers the given faults in turn, in `FAULTY_ROUNDS`."""

    folder: RunFolder
    faults: tuple[Fault, ...]

    def at(self, exchange: int, node: int, attempt: int) -> Fault:
        number = 1 + max((r["round"] for r in self.folder.read_rounds()), default=0)
        if number not in FAULTY_ROUNDS or node % 2:
            return Fault()
        return self.faults[number % len(self.faults)]


def _train(
    settings: Settings, folder: Path, faults: tuple[Fault, ...], *rounds: int
) -> list[dict]:
    """Train up to each of `rounds` with a new server, which resumes a checkpoint."""
    grid = LoopbackGrid(
        client_app,
        EXPERIMENTS["shakespeare"].num_clients,
        run_config=settings.to_run_config(),
        faults=_FaultsByRound(RunFolder(folder), faults),
    )
    checkpoint = str(folder / "server.ckpt")
    for last in rounds:
        run_federated(
            grid,
            replace(settings, num_rounds=last, out=str(folder), checkpoint=checkpoint),
        )
    return RunFolder(folder).read_rounds()


def test_faults_cost_only_the_lost_updates(tmp_path: Path) -> None:
    """Crashes, lost replies and a restart give the loss of a run with idle clients."""
    settings = next(
        replace(run.settings, model="transformer", local_steps=4, evaluate_every=12)
        for run in EXPERIMENTS["shakespeare"].runs({}, None)
        if run.setting == "compressed"
    )
    faults = Fault(reply=LOST), Fault(crash="before_save")
    expected = _train(settings, tmp_path / "idle", (Fault(request=LOST),), 12)
    found = _train(settings, tmp_path / "faults", faults, 6, 12)
    replies = [row["num_replies"] for row in found[1:]]
    assert replies == [row["num_replies"] for row in expected[1:]]
    assert sum(replies) < 4 * 12
    assert found[-1]["loss"] == expected[-1]["loss"] < expected[0]["loss"] - 1.0
