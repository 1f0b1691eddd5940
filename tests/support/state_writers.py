"""Processes that write one client's state concurrently, or until they are killed."""

import random
import time
from collections.abc import Iterable
from multiprocessing.process import BaseProcess
from multiprocessing.synchronize import Barrier
from pathlib import Path

import torch

from fl_lowrank.clients import FileHome
from fl_lowrank.feedback_state.client import ClientState
from simulations.runner.parallel import process_context
from tests.support.client_states import FID, context

NUM_PROCESSES = 3
NUM_STEPS = 20
NUM_KILLS = 12
SIZE = 100_000
_START_SECONDS = 240.0


def step(home: FileHome) -> None:
    """Increment the stored count, and set all entries of the stored tensor to it."""
    with home.open(context(), FID) as slot:
        count = 0 if slot.memory is None else slot.memory.base
        tensors = {"w": torch.full((SIZE,), float(count + 1))}
        slot.save(ClientState(FID, "ef", base=count + 1, tensors=tensors))


def read_count(home: FileHome) -> tuple[int, bool]:
    """Return the stored count, and whether all entries agree with it."""
    with home.open(context(), FID) as slot:
        memory = slot.memory
    if memory is None:
        return 0, False
    return memory.base, bool((memory.tensors["w"] == memory.base).all())


def _count(folder: Path, barrier: Barrier, steps: Iterable[int]) -> None:
    torch.set_num_threads(1)
    home = FileHome(folder)
    barrier.wait(_START_SECONDS)
    for _ in steps:
        step(home)


def _start(folder: Path, num_processes: int, num_steps: int) -> list[BaseProcess]:
    """Start processes that count, and return once all of them have begun."""
    processes = process_context("clients")
    barrier = processes.Barrier(num_processes + 1)
    started = [
        processes.Process(
            target=_count, args=(folder, barrier, range(num_steps)), daemon=True
        )
        for _ in range(num_processes)
    ]
    for process in started:
        process.start()
    barrier.wait(_START_SECONDS)
    return started


def count_together(folder: Path) -> tuple[int, bool]:
    """Count in several processes, while this one reads without the lock."""
    home = FileHome(folder)
    for process in _start(folder, NUM_PROCESSES, NUM_STEPS):
        while process.is_alive():
            home.peek(context(), FID)
            time.sleep(0.002)
    return read_count(home)


def count_until_killed(folder: Path) -> list[tuple[int, bool]]:
    """Kill a counting process at random times; return the state after each kill."""
    home = FileHome(folder)
    step(home)
    rng = random.Random(3)
    after = []
    for _ in range(NUM_KILLS):
        (process,) = _start(folder, 1, 10**9)
        time.sleep(0.05 + 0.05 * rng.random())
        process.kill()
        process.join()
        after.append(read_count(home))
    return after
