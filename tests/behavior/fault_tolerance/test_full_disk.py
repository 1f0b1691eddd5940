"""A full disk can lose a checkpoint or feedback state, but never ends the run."""

import re
from collections.abc import Callable, Iterator
from pathlib import Path

import numpy as np
import pytest
from flwr.app import Array, ArrayRecord
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid
from flwr.serverapp.strategy import FedAvg, Strategy

from fl_lowrank.clients import CompressionMod, ContextHome, FileHome
from fl_lowrank.clients.storage import default
from fl_lowrank.clients.storage.simulation_folder import Scratch
from fl_lowrank.strategies import Compressed, CompressedGrid
from fl_lowrank.tools.testing import LoopbackGrid
from tests.support.small_runs import app_of, logged

resource = pytest.importorskip("resource", reason="Windows has no resource limits")

SIZE = 300_000  # 1.2 MB: a simulation stores client state of this size in files
START = np.arange(SIZE, dtype=np.float32) % 1000 + 1  # many values, exact in float16
MAX_FILE_BYTES = 500_000
NUM_ROUNDS, FULL_AFTER = 9, 3


def limit(num_bytes: int) -> None:
    """Limit the size of files that this process can write, like a disk quota."""
    hard = resource.getrlimit(resource.RLIMIT_FSIZE)[1]
    resource.setrlimit(resource.RLIMIT_FSIZE, (num_bytes, hard))


@pytest.fixture
def after_round() -> Iterator[Callable[[int, ArrayRecord], None]]:
    yield lambda round_, _: limit(MAX_FILE_BYTES) if round_ == FULL_AFTER else None
    limit(resource.RLIM_INFINITY)


def counting(**settings: object) -> ClientApp:
    """Return an app that adds one to every parameter in each round."""
    return app_of(
        lambda arrays, _: {"w": arrays["w"] + 1}, [CompressionMod(**settings)]
    )


def train(
    strategy: Strategy, app: ClientApp | Grid, **options: object
) -> tuple[float, list[str]]:
    """Return the change of the parameters, and the warnings about the disk."""
    grid = app if isinstance(app, Grid) else LoopbackGrid(app, 2)
    arrays = ArrayRecord({"w": Array(START)})
    with logged() as lines:
        result = strategy.start(grid, arrays, NUM_ROUNDS, **options)
    w = result.arrays["w"].numpy() - START
    assert bool((w == w[0]).all())
    return float(w[0]), [line for line in lines if "cannot " in line]


def strategy(feedback: str = "ef", **settings: object) -> Compressed:
    return Compressed(
        FedAvg(fraction_evaluate=0.0), "identity()", feedback, seed=0, **settings
    )


def assert_warned(warnings: list[str], folder: Path) -> None:
    """Check for one warning that names the file, its size and the remedy."""
    # A process also warns once of its temporary file, in whichever test comes first.
    (line,) = (line for line in warnings if "stay in RAM" not in line)
    assert re.search(rf"{folder}.* of \d{{7}} bytes \(File too large\)", line)
    assert re.search("make room, or (name|set .* to) another", line, re.IGNORECASE)


@pytest.mark.parametrize("named", [True, False])
def test_a_run_survives_a_full_client_disk(
    named: bool,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    after_round: Callable[[int, ArrayRecord], None],
) -> None:
    scratch = Scratch(tmp_path)
    monkeypatch.setattr(default, "SCRATCH", scratch)
    app = counting(memory=FileHome(tmp_path)) if named else counting()
    found, warnings = train(strategy(), app, evaluate_fn=after_round)
    assert found == NUM_ROUNDS
    assert_warned(warnings, tmp_path)
    scratch.close()


@pytest.mark.usefixtures("both_shard_sizes")
def test_a_run_with_a_downlink_survives_a_full_client_disk(
    tmp_path: Path, after_round: Callable[[int, ArrayRecord], None]
) -> None:
    """Without its reference model, a client needs a full model every other round."""
    app = counting(memory=FileHome(tmp_path))
    down = strategy(downlink="f16()")
    found, warnings = train(down, app, evaluate_fn=after_round)
    assert found >= FULL_AFTER + (NUM_ROUNDS - FULL_AFTER) // 2
    assert_warned(warnings, tmp_path)


@pytest.mark.usefixtures("both_shard_sizes")
def test_a_run_survives_a_failed_checkpoint(
    tmp_path: Path, after_round: Callable[[int, ArrayRecord], None]
) -> None:
    path = tmp_path / "run.ckpt"
    grid = LoopbackGrid(counting(memory=ContextHome()), 2)
    found, warnings = train(strategy(checkpoint=path), grid, evaluate_fn=after_round)
    assert found == NUM_ROUNDS
    assert_warned([line for line in warnings if "checkpoint" in line], path)
    limit(resource.RLIM_INFINITY)
    rounds: list[int] = []
    found, warnings = train(
        strategy(),
        grid,
        resume=path,
        evaluate_fn=lambda round_, _: rounds.append(round_),
    )
    assert (found, warnings) == (NUM_ROUNDS, [])
    # The last checkpoint was written before its round was evaluated.
    assert rounds == list(range(FULL_AFTER, NUM_ROUNDS + 1))


def test_a_run_survives_a_full_disk_for_per_node_state(
    tmp_path: Path, after_round: Callable[[int, ArrayRecord], None]
) -> None:
    """The per-node files that the last checkpoint refers to are kept."""
    path = tmp_path / "run.ckpt"
    grid = LoopbackGrid(counting(memory=ContextHome()), 2)
    settings = {"feedback": "ef21", "memory": "per-node", "checkpoint": path}
    found, warnings = train(strategy(**settings), grid, evaluate_fn=after_round)
    assert found >= FULL_AFTER + (NUM_ROUNDS - FULL_AFTER) // 2
    assert len(warnings) == 2
    assert_warned([line for line in warnings if "checkpoint" in line], path)
    assert_warned([line for line in warnings if "the state of" in line], path)
    assert len(list(tmp_path.glob("*.memories/*/*"))) == 2
    limit(resource.RLIM_INFINITY)
    with logged() as lines:
        found, _ = train(strategy(**settings), grid, resume=path)
    assert not [line for line in lines if "clients are missing" in line]
    assert found >= NUM_ROUNDS - 1  # client state is newer, so one round is lost


def test_a_grid_survives_a_full_disk_for_per_node_state(
    tmp_path: Path, after_round: Callable[[int, ArrayRecord], None]
) -> None:
    """In a custom loop, the clients must not be excluded permanently."""
    grid = CompressedGrid(
        LoopbackGrid(counting(memory=ContextHome()), 2),
        "identity()",
        "ef21",
        memory_dir=tmp_path,
    )
    inner = FedAvg(fraction_evaluate=0.0)
    found, warnings = train(inner, grid, evaluate_fn=after_round)
    assert found >= FULL_AFTER + (NUM_ROUNDS - FULL_AFTER) // 2
    assert_warned([line for line in warnings if "cannot write" in line], tmp_path)
