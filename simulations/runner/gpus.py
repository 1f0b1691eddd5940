"""Decide before a run how many clients share each GPU.

The GPUs are surveyed in a process of its own, which gives their memory back when it
ends: ``python -m simulations.runner.gpus [ADDRESS]`` prints the result.
"""

from __future__ import annotations

import functools
import json
import logging
import os
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field
from typing import Any

import torch

from ..config import PROJECT_FOLDER
from ..devices import NO_GPU, VISIBLE_GPUS, find_cuda_problem
from ..errors import SimulationError
from .cluster import cluster_environment
from .local_ray import NO_REPORTS

#: The GPU memory that is counted for each process: its CUDA context, and a ResNet-18
#: with its batch, optimizer and compressor.
PROCESS_BYTES = 2 * 1024**3
# Ray counts in units of 1/10,000 and Flower stores a float32, which may round the
# fraction up. The last client would then not fit on the GPU.
_RAY_UNITS = 10_000
_MARGIN = 1e-6
_SURVEY_SECONDS = 300.0
_RESULT = "machines: "  # libraries may print other lines


@dataclass(frozen=True)
class Machine:
    """A machine on which clients can run.

    Attributes
    ----------
    num_cores : int
        The cores that clients may use.
    free_bytes : Sequence of int
        The free memory of each GPU; empty if there is a problem.
    problem : str, optional
        Why the GPUs cannot be used.
    """

    num_cores: int
    free_bytes: Sequence[int] = field(default_factory=list)
    problem: str | None = None

    def count_processes_per_gpu(self) -> int:
        """Return how many clients or loopback runs each GPU takes.

        That is a GPU's share of the cores, but no more than fit into the free memory of
        the fullest GPU, beside the server's process.
        """
        by_cores = self.num_cores // len(self.free_bytes)
        by_memory = min(self.free_bytes) // PROCESS_BYTES - 1
        return max(min(by_cores, by_memory), 1)


@dataclass(frozen=True)
class Placement:
    """How the processes of a run are spread over the GPUs.

    Attributes
    ----------
    num_gpus : int
        The GPUs that are used; 0 if clients train on the CPU.
    gpus_per_process : float
        The share of a GPU for each client, or for each loopback run.
    note : str
        What to tell the user before the run.
    """

    num_gpus: int = 0
    gpus_per_process: float = 0.0
    note: str = ""


def place_clients(device: str, asked: float = 0.0, ray_address: str = "") -> Placement:
    """Choose the clients' share of a GPU, unless the user has ``asked`` for one.

    Raises
    ------
    SimulationError
        If the device or the share needs a GPU that cannot be used.
    """
    _check_share(asked)
    flag = f"--num-gpus-per-client {asked:g}" if asked else "--device cuda"
    if device == "cpu":
        if asked:
            raise SimulationError(f"{flag} contradicts --device cpu; omit one of them.")
        return Placement()
    machines = [m for m in survey_machines(ray_address) if m.problem != NO_GPU]
    problem = next((m.problem for m in machines if m.problem), None)
    if problem or not machines:
        where = "on the cluster" if ray_address else "on this machine"
        why = f"{where}, {problem or NO_GPU}"
        if asked or device == "cuda":
            raise SimulationError(f"{flag}: {why}. Omit the flag to use the CPU.")
        return Placement(note=f"Training on the CPU: {why}." if problem else "")
    most = max(len(machine.free_bytes) for machine in machines)
    if asked > most:
        raise SimulationError(f"{flag}: expected at most the {most} of one machine.")
    share = asked or 1 / min(m.count_processes_per_gpu() for m in machines)
    count = sum(len(machine.free_bytes) for machine in machines)
    return Placement(count, share, f"GPUs: {count}, with {share:.2g} for each process.")


def check_gpus(asked: float) -> None:
    """Reject a share of a GPU that this machine cannot give."""
    place_clients("auto", asked)


def _check_share(asked: float) -> None:
    least = 1 / _RAY_UNITS
    if asked != 0 and not (least <= asked < 1 or (asked >= 1 and asked.is_integer())):
        raise SimulationError(
            "--num-gpus-per-client must be a fraction of a GPU, e.g. 0.2 for five "
            f"clients per GPU, or an integer, found {asked:g}."
        )


def gpu_share(asked: float) -> float:
    """Return the GPU fraction to request, so that the intended number of clients fit.

    The result is slightly below 1 / that number.
    """
    if asked == 0 or asked >= 1:
        return asked
    num_clients = int(1 / asked + _MARGIN)
    return _RAY_UNITS // num_clients / _RAY_UNITS * (1 - _MARGIN)


@functools.cache
def survey_machines(ray_address: str = "") -> Sequence[Machine]:
    """Describe this machine, or else the machines of a cluster that have GPUs."""
    if not ray_address and not torch.cuda.device_count():
        return [Machine(1, problem=find_cuda_problem())]  # needs no CUDA context
    environment = os.environ | NO_REPORTS
    if ray_address:
        environment |= cluster_environment(ray_address)
    try:
        done = subprocess.run(
            [sys.executable, "-m", "simulations.runner.gpus", ray_address],
            cwd=PROJECT_FOLDER,
            env=environment,
            capture_output=True,
            encoding="utf-8",
            errors="replace",
            timeout=_SURVEY_SECONDS,
            check=True,
        )
    except subprocess.SubprocessError as error:
        lines = str(getattr(error, "stderr", None) or error).strip().splitlines()
        raise SimulationError(
            f"the GPUs could not be examined ({lines[-1]}); use --device cpu."
        ) from error
    line = next(x for x in done.stdout.splitlines() if x.startswith(_RESULT))
    return [Machine(**fields) for fields in json.loads(line.removeprefix(_RESULT))]


def survey_this_machine(num_cores: int, num_gpus: int) -> Machine:
    """Run a kernel on each of the first GPUs, and measure their free memory."""
    free_bytes = []
    for index in range(num_gpus):
        try:
            problem = find_cuda_problem(index)
        except torch.OutOfMemoryError:
            problem = f"GPU {index} is full; free it, or hide it by {VISIBLE_GPUS}"
        if problem is not None:
            return Machine(num_cores, problem=problem)
        free_bytes.append(torch.cuda.mem_get_info(index)[0])
    return Machine(num_cores, free_bytes, None if free_bytes else NO_GPU)


def _survey_cluster(address: str) -> list[Machine]:
    """Survey the nodes that offer GPUs, also those whose resources are in use."""
    import ray

    ray.init(address, logging_level=logging.ERROR, log_to_driver=False)
    survey: Any = ray.remote(num_cpus=0, max_calls=1)(_survey_node)
    tasks = []
    for node in ray.nodes():
        cores, gpus = (int(node["Resources"].get(key, 0)) for key in ("CPU", "GPU"))
        if node["Alive"] and cores and gpus:
            on_node = survey.options(label_selector={"ray.io/node-id": node["NodeID"]})
            tasks.append(on_node.remote(cores, gpus))
    return [Machine(**fields) for fields in ray.get(tasks)]


def _survey_node(num_cores: int, num_gpus: int) -> dict[str, Any]:
    # Ray pickles this function by value, so it imports the module by its real name.
    from simulations.runner.gpus import survey_this_machine

    return asdict(survey_this_machine(num_cores, num_gpus))


def _print_survey(ray_address: str = "") -> None:
    if ray_address:
        machines = _survey_cluster(ray_address)
    else:
        import joblib  # unlike os.cpu_count, it knows the limits of a container

        machines = [survey_this_machine(joblib.cpu_count(), torch.cuda.device_count())]
    print(_RESULT + json.dumps([asdict(machine) for machine in machines]))


if __name__ == "__main__":
    _print_survey(*sys.argv[1:])
