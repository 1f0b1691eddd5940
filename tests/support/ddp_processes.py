"""A `torch.distributed` process group that uses only the loopback interface."""

import os
import pickle
import traceback
from collections.abc import Callable
from datetime import timedelta
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, Self

import torch
import torch.distributed as dist

from simulations.runner.parallel import process_context

COUNT = 2
_TIMEOUT = timedelta(seconds=60)


class Processes:
    """Run functions in all processes at once."""

    def __init__(self, folder: Path, count: int = COUNT, backend: str = "gloo") -> None:
        # DDP imports a compiler, which takes seconds.
        context = process_context("torch._dynamo", "fl_lowrank.research.ddp_comm_hooks")
        self._ends: list[Connection] = []
        self._all = []
        for rank in range(count):
            parent_end, child_end = context.Pipe()
            arguments = (rank, count, backend, str(folder / "store"), child_end)
            process = context.Process(target=_serve, args=arguments, daemon=True)
            process.start()
            self._ends.append(parent_end)
            self._all.append(process)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for end in self._ends:
            end.send_bytes(pickle.dumps(None))
        for process in self._all:
            process.join(10)
            process.kill()

    def run(self, function: Callable[..., Any], *args: Any, **kwargs: Any) -> list[Any]:
        """Call ``function(rank, ...)`` in each process, and return results by rank."""
        for end in self._ends:
            end.send_bytes(pickle.dumps((function, args, kwargs)))
        found = [pickle.loads(end.recv_bytes()) for end in self._ends]
        failed = [text for done, text in found if not done]
        assert not failed, "\n".join(failed)
        return [result for _, result in found]


def _serve(rank: int, count: int, backend: str, store: str, end: Connection) -> None:
    torch.set_num_threads(1)
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    dist.init_process_group(
        backend,
        store=dist.FileStore(store, count),
        rank=rank,
        world_size=count,
        timeout=_TIMEOUT,
    )
    while (task := pickle.loads(end.recv_bytes())) is not None:
        function, args, kwargs = task
        try:
            found = (True, function(rank, *args, **kwargs))
        except Exception:
            found = (False, traceback.format_exc())
        end.send_bytes(pickle.dumps(found))
    dist.destroy_process_group()
