"""A researcher's file serves on Ray, and in a resume."""

from simulations.report.summary import read_summaries
from tests.support import simulation_runs

TASK = "--dataset digits --train-samples 60 --num-clients 2 --num-rounds 1 --name a"
MINE = """
from dataclasses import dataclass
from flwr.serverapp.strategy import FedMedian as Median
from fl_lowrank import TopK

@dataclass(frozen=True)
class Mine(TopK):
    name = "mine"
    fraction: float = 0.1
"""


def test_a_file_serves_on_ray_and_in_a_resume(tmp_path):
    (tmp_path / "a,b").mkdir()
    (tmp_path / "a,b" / "code.py").write_text(MINE)  # the name of a standard module
    first = f"{TASK} --import a,b/code.py --uplink mine() --strategy a,b/code.py:Median"
    for flags in first, "--name a --resume --num-rounds 2 --engine loopback":
        ended = simulation_runs.run(
            tmp_path, *flags.split(), environment=simulation_runs.ONE_WORKER
        )
        assert ended.exit_code == 0, ended
    (summary,) = read_summaries(tmp_path / "runs" / "a")
    assert (summary.name, summary.num_rounds) == ("mine()", 2)
    assert summary.uplink_ratio > 5
