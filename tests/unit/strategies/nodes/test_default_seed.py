"""Without a seed, Python's ``random`` decides which clients train, as in Flower."""

import random
from functools import partial
from itertools import count

import pytest
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.compat.checkpoints import upgrade_checkpoint
from fl_lowrank.flower.serialization import Packed, unpack_file
from fl_lowrank.runtime.files import write_atomically
from fl_lowrank.strategies import Compressed, CompressedGrid, FedBuff, overrides
from fl_lowrank.tools.testing import LoopbackGrid
from tests.support.small_runs import (
    OwnLoop,
    initial_arrays,
    quadratic_app,
    record_requests,
)

NUM_NODES = 8
GRID_SEEDS = count()


def sampling():
    return FedAvg(fraction_train=0.25, fraction_evaluate=0.0)


def buffered():
    return FedBuff(3, 2, fraction_evaluate=0.0)


def list_sampled(inner, num_rounds=3, *, state=None, **settings):
    """Run a strategy on new node IDs, and return who has trained in which round."""
    grid = LoopbackGrid(quadratic_app(), NUM_NODES, seed=next(GRID_SEEDS))
    if state is not None:
        random.seed(state)
    strategy = Compressed(inner, **settings)
    strategy.start(grid, initial_arrays(), num_rounds)
    entries = strategy.ledger.entries
    return [(e.round, e.client) for e in entries if e.direction == "down"]


@pytest.mark.parametrize("make", [sampling, buffered])
def test_the_global_seed_decides_the_sample(make):
    first = list_sampled(make(), state=1)
    next_day = list_sampled(make())
    assert next_day != first
    assert list_sampled(make(), state=1) == first
    assert list_sampled(make(), state=2) != first


def test_an_explicit_seed_overrides_the_global_one():
    first, second = (list_sampled(sampling(), state=x, seed=0) for x in (1, 2))
    assert first == second


def test_clients_get_the_same_requests_whatever_seed_was_drawn():
    def list_seeds(state, **settings):
        grid = LoopbackGrid(quadratic_app(), 1)
        requests = record_requests(grid)
        random.seed(state)
        inner = FedAvg(1.0, 0.0, min_train_nodes=1, min_available_nodes=1)
        strategy = Compressed(inner, "randk(fraction=0.5)", "plain", **settings)
        strategy.start(grid, initial_arrays(), 2)
        return sorted((request.seed, request.round_seed) for request in requests)

    assert list_seeds(1) == list_seeds(2) == list_seeds(3, seed=0)


def test_a_resumed_run_keeps_the_drawn_seed(tmp_path):
    path = tmp_path / "run.ckpt"
    whole = list_sampled(sampling(), 4, state=1)
    before = list_sampled(sampling(), 2, state=1, checkpoint=path)
    assert before + list_sampled(sampling(), 4, state=2, resume=path) == whole


def test_a_checkpoint_without_a_seed_resumes_with_seed_0(tmp_path):
    path = tmp_path / "run.ckpt"
    run = partial(list_sampled, downlink=None)
    whole = run(sampling(), 4, seed=0)
    before = run(sampling(), 2, seed=0, checkpoint=path)
    with path.open("rb") as file:
        stored = unpack_file(file)
    stored["sampling_seed"] = upgrade_checkpoint({"book": {}, "ledger": {}})[
        "sampling_seed"
    ]
    write_atomically(path, Packed(stored))
    assert before + run(sampling(), 4, state=2, resume=path) == whole


def run_plain(grid):
    sampling().start(grid, initial_arrays(), 2)


def run_without_uplink(grid):
    Compressed(sampling(), None).start(grid, initial_arrays(), 2)


def run_over_wrapped_grid(grid):
    run_plain(CompressedGrid(grid))


def run_own_loop(grid):
    inner = OwnLoop(fraction_train=0.25, fraction_evaluate=0.0)
    Compressed(inner).start(grid, initial_arrays(), 2)


def run_paired(grid):
    with overrides.activate(overrides.ServerOverrides(seeds_sampling=False)):
        Compressed(sampling()).start(grid, initial_arrays(), 2)


@pytest.mark.parametrize(
    "run", [run_without_uplink, run_over_wrapped_grid, run_own_loop, run_paired]
)
def test_a_run_that_samples_as_flower_does_draws_no_seed(run):
    def find_final_state(function):
        grid = LoopbackGrid(quadratic_app(), NUM_NODES)
        random.seed(1)
        function(grid)
        return random.getstate()

    assert find_final_state(run) == find_final_state(run_plain)
